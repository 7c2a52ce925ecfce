"""Django system checks that catch a misconfigured cluster before it is started."""

from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning, register  # noqa: A004  Django's own name

from coordination.node.membership import NotAMember, require_member, static_members
from gaia_site.env import DiscoveryType, Environment


def _lists_founders(environment: Environment) -> bool:
    """Return whether CLUSTER_DISCOVERY_NODES is a static list of the cluster's founding members.

    For a node that joins later, the list only says which nodes to contact first.
    """
    is_static = environment.cluster_discovery_type is not DiscoveryType.DNS
    return environment.cluster_enabled and environment.cluster_bootstrap and is_static


@register()
def check_membership(app_configs: Any, **kwargs: Any) -> list[CheckMessage]:
    """Warn about an even number of members, which tolerates no more failures than one member fewer."""
    environment = settings.GAIA
    if not _lists_founders(environment):
        return []
    members = static_members(environment.cluster_discovery_nodes, environment)
    if len(members) > 1 and len(members) % 2 == 0:
        hint = f"{len(members)} members survive as many failures as {len(members) - 1}."
        return [
            Warning(
                "CLUSTER_DISCOVERY_NODES names an even number of members.", hint=hint, id="coordination.W001"
            )
        ]
    return []


@register(deploy=True)
def check_node(app_configs: Any, **kwargs: Any) -> list[CheckMessage]:
    """Report an error if this node is not among the configured members."""
    environment = settings.GAIA
    if not _lists_founders(environment):
        return []
    try:
        require_member(static_members(environment.cluster_discovery_nodes, environment), environment)
    except NotAMember as error:
        return [Error(str(error), id="coordination.E001")]
    return []
