"""API endpoints for the cluster's status, its membership and leadership transfer."""

from dataclasses import asdict

from django.core.validators import RegexValidator
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint
from coordination.api.refusals import STALE_HEADER
from coordination.services.cluster import NODE_ID_LENGTH_MAX
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import StrictCharField
from gaia_site.api.schema import NOT_FOUND, answer_header, describes
from gaia_site.problems import Problem

TAG = "cluster"
STALE = answer_header(STALE_HEADER, "`true` if this state may be out of date. `stale` says why.", 200, 201)
_NODE_ID = RegexValidator(r"\A[A-Za-z0-9._-]+\Z", "Only letters, digits and . _ - are allowed.")


class MemberSerializer(serializers.Serializer):
    """A node of the cluster."""

    id = serializers.CharField()
    address = serializers.CharField(
        allow_blank=True,
        help_text="The node's Raft address, as `HOST:PORT`. Empty for a node that runs alone.",
    )
    role = serializers.CharField(
        help_text=(
            "`leader`, `follower`, `candidate`, `learner` (not a voter yet), `joining` (being "
            "readmitted) or `removed`. A node that is down keeps its role, so check `last_seen_s`."
        )
    )
    match_index = serializers.IntegerField(
        help_text=(
            "The last Raft log entry that the member is known to have. 0 unless the leader reports it."
        )
    )
    lag = serializers.IntegerField(
        help_text="How many log entries the member is behind. 0 unless the leader reports it."
    )
    last_seen_s = serializers.FloatField(
        allow_null=True,
        help_text="Seconds since the leader last heard from the member. Null if unknown.",
    )
    data_version = serializers.IntegerField(
        allow_null=True,
        help_text=(
            "The newest data version that the member's release knows. Null while it is not connected, or if the "
            "reporting node is of an earlier release."
        ),
    )


class ClusterSerializer(serializers.Serializer):
    """The state of the cluster as its leader reports it, or another node if no leader responds."""

    node_id = serializers.CharField(help_text="The node that reported this state.")
    role = serializers.CharField(help_text="The Raft role of the reporting node.")
    leader = serializers.CharField(
        allow_blank=True, allow_null=True, help_text="The id of the leader. Empty or null if none is known."
    )
    term = serializers.IntegerField(help_text="The current Raft term.")
    commit_index = serializers.IntegerField(help_text="The last Raft log entry that is committed.")
    applied_index = serializers.IntegerField(
        help_text=(
            "The last Raft log entry that the reporting node has applied. The log has more entries than there "
            "are revisions, so use `revision` for `min_index` and to compare with `projected_index`."
        )
    )
    revision = serializers.IntegerField(
        help_text="The count of applied commands, without gaps. `X-Raft-Index` uses the same numbers."
    )
    projected_index = serializers.IntegerField(
        help_text="The last revision written to PostgreSQL, which serves reads."
    )
    cluster_version = serializers.IntegerField(
        allow_null=True,
        help_text=(
            "The data version that the log uses. It rises once every member knows a newer one. Null if the "
            "reporting node is of an earlier release."
        ),
    )
    members = MemberSerializer(many=True)
    healthy = serializers.BooleanField(
        help_text=(
            "True if a leader is known, a majority is reachable, the nodes' states agree and the "
            "projection is keeping up."
        )
    )
    trouble = serializers.CharField(
        allow_blank=True, help_text="Why the cluster is not healthy. Empty if it is."
    )
    stale = serializers.CharField(
        allow_blank=True,
        help_text=(
            "Why this state may be out of date, or empty. If set, the response has `X-Raft-Stale: true`."
        ),
    )


class NewMemberSerializer(StrictSerializer):
    """A node to add to the cluster."""

    id = StrictCharField(
        max_length=NODE_ID_LENGTH_MAX,
        validators=[_NODE_ID],
        help_text=f"The node's id: up to {NODE_ID_LENGTH_MAX} letters, digits and `. _ -`.",
    )
    address = StrictCharField(
        max_length=255,
        validators=[RegexValidator(r"\A[A-Za-z0-9.\[\]:_-]+:\d{1,5}\Z", "Must be HOST:PORT.")],
        help_text="The node's Raft address, as `HOST:PORT`. Put an IPv6 host in brackets.",
    )


class TransferSerializer(StrictSerializer):
    """The body is optional."""

    node_id = StrictCharField(
        max_length=255,
        validators=[_NODE_ID],
        required=False,
        allow_null=True,
        help_text="The member that should lead. Defaults to the most up-to-date follower that is reachable.",
    )


class Cluster(CoordinationEndpoint):
    """The cluster's status."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="Retrieve the cluster's status",
        about=(
            "Returns the leader, the members with their roles and lag, and whether the cluster is healthy."
        ),
        answers={200: ClusterSerializer},
        parameters=[STALE],
        reads_coordination=True,
        operation_id="get_cluster",
    )
    def get(self, request: Request) -> Response:
        """Return the members with their roles and lag."""
        self.only("consistency", "min_index")
        if request.query_params:  # without a wait, the status must not depend on PostgreSQL
            self.read_index()
        return _cluster(self, 200)


class Members(CoordinationEndpoint):
    """The collection of cluster members."""

    scopes = {"POST": ("admin",)}

    @describes(
        tag=TAG,
        summary="Add a member",
        about=(
            "Adds a node as a learner, which does not vote. It becomes a voter automatically once it "
            "has caught up. Returns 201, or 200 if the node is already a member at this address."
        ),
        request=NewMemberSerializer,
        answers={201: ClusterSerializer, 200: ClusterSerializer},
        parameters=[STALE],
        errors={
            409: (
                "`conflict`: the id is a member at another address, or the address belongs to another "
                "member. Correct the request, or remove that member first. A node that runs alone "
                "(`CLUSTER_ENABLED` is false) accepts no members."
            )
        },
        operation_id="add_cluster_member",
    )
    def post(self, request: Request) -> Response:
        """Add a member and return the cluster's status."""
        self.only()
        body = self.body(NewMemberSerializer)
        was_member = any(member.id == body["id"] for member in services.cluster_status().members)
        cluster = services.add_member(body["id"], body["address"])
        return _cluster(self, 200 if was_member else 201, cluster)


class Member(CoordinationEndpoint):
    """One member."""

    scopes = {"DELETE": ("admin",)}

    @describes(
        tag=TAG,
        summary="Remove a member",
        about="Removes a node from the cluster. If it is the leader, it transfers leadership first.",
        answers={200: ClusterSerializer},
        parameters=[STALE],
        errors={
            404: NOT_FOUND,
            409: (
                "`conflict`: the node is the only voter, or too few of the others are reachable to "
                "form a majority. Add or restore other members first."
            ),
        },
        operation_id="remove_cluster_member",
    )
    def delete(self, request: Request, node_id: str) -> Response:
        """Remove the member and return the cluster's status."""
        self.only()
        return _cluster(self, 200, services.remove_member(node_id))


class Transfer(CoordinationEndpoint):
    """The endpoint that transfers leadership."""

    scopes = {"POST": ("admin",)}

    @describes(
        tag=TAG,
        summary="Transfer leadership",
        about=(
            "Makes another member the leader, for example before you restart the current one. Naming "
            "the current leader changes nothing. Send `node_id` if you may retry: after a 503 with "
            "`outcome: unknown`, a request without it can move leadership a second time, even back."
        ),
        request=TransferSerializer,
        answers={200: ClusterSerializer},
        parameters=[STALE],
        errors={
            404: NOT_FOUND,
            409: (
                "`conflict`: the member is not a voter yet or is unreachable, or there is no other "
                "voter. Wait for it to catch up, or choose another."
            ),
        },
        operation_id="transfer_leadership",
    )
    def post(self, request: Request) -> Response:
        """Transfer leadership and return the cluster's status."""
        self.only()
        body = self.body(TransferSerializer)
        cluster = services.cluster_status()
        cluster.require_leader()
        node_id = body.get("node_id") or _best_follower(cluster)
        if node_id == cluster.leader:
            return _cluster(self, 200)
        services.transfer_leadership(node_id)
        return _cluster(self, 200, services.status_after_change())


def _cluster(
    endpoint: CoordinationEndpoint, status: int, cluster: services.ClusterStatus | None = None
) -> Response:
    cluster = cluster or services.cluster_status()
    answer = endpoint.answer(
        ClusterSerializer(asdict(cluster)).data, revision=cluster.revision, status=status
    )
    if cluster.stale:
        answer.headers[STALE_HEADER] = "true"
    return answer


def _best_follower(cluster: services.ClusterStatus) -> str:
    """Return the id of the most up-to-date follower, preferring reachable ones.

    Reachability comes first because in an idle cluster a follower that is down also has the whole log.
    """
    followers = [
        member
        for member in cluster.members
        if member.id != cluster.leader and member.role not in ("learner", "joining")
    ]
    if not followers:
        raise Problem("conflict", "There is no other voting member to transfer leadership to.")
    return max(followers, key=lambda member: (member.counts, member.match_index)).id
