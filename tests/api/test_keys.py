"""API keys and session tokens: issuing, scopes, expiry, revocation and caching."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import psycopg
import pytest
from django.core.exceptions import ValidationError
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, transaction
from django.forms import model_to_dict
from django.utils import timezone

from gaia_site import keys
from gaia_site.api import cors
from gaia_site.keys import forget_keys, issue_key, issue_session_token, lookup, principal_of, revoke_key
from gaia_site.keys.watching import ended_among
from gaia_site.models import ApiKey, ApiKeyQuerySet
from gaia_site.problems import Problem
from tests.locks import run_concurrently
from tests.polling import eventually

pytestmark = pytest.mark.django_db


def refused(secret):
    with pytest.raises(Problem) as caught:
        principal_of(secret)
    assert caught.value.slug == "not-authenticated"
    return caught.value.detail


def test_principal_has_the_keys_owner_scopes_and_app(owner):
    _, secret = issue_key(name="maths", owner=owner, scopes=["metrics:write"], app_name="maths")

    principal = principal_of(secret)

    assert principal.user == owner
    assert principal.scopes == {"metrics:write"}
    assert principal.app_name == "maths"
    assert principal.actor == "key:maths"


def test_key_secret_is_not_stored(owner):
    key, secret = issue_key(name="k", owner=owner, scopes=["agent"])

    row = ApiKey.objects.values().get(pk=key.pk)

    assert secret.split("_", 2)[2] not in str(row)
    assert len(row["digest"]) == 32


def test_wrong_secret_with_a_known_prefix_is_refused(owner):
    _, secret = issue_key(name="k", owner=owner, scopes=["agent"])

    refused(secret[:-1] + ("A" if secret[-1] != "A" else "B"))


@pytest.mark.parametrize(
    "secret",
    ["", "x", "gaia_", "gaia_abc_def", "gaia_0123456789ab_", "gaia_0123456789ab_" + "x" * 3000, "töken"],
)
def test_malformed_key_is_refused(secret):
    refused(secret)


def test_key_containing_nul_is_401_not_a_database_outage():
    refused("gaia_0123456789a\0_x")


def test_a_revoked_key_is_refused_within_a_second(owner, monkeypatch):
    key, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)
    clock = lookup.time.monotonic()
    ApiKey.objects.filter(pk=key.pk).update(revoked_at=timezone.now())  # by another process

    monkeypatch.setattr(lookup.time, "monotonic", lambda: clock + 1.0)

    refused(secret)


def test_revocation_is_immediate_in_the_same_process(owner):
    key, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)

    revoke_key(key)

    refused(secret)


def test_expired_key_is_refused_even_when_cached(owner, monkeypatch):
    expires_at = timezone.now() + timedelta(hours=1)
    _, secret = issue_key(name="k", owner=owner, scopes=["agent"], expires_at=expires_at)
    principal_of(secret)

    monkeypatch.setattr(timezone, "now", lambda: expires_at)

    refused(secret)


def test_key_of_an_inactive_owner_is_refused(owner):
    _, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    owner.is_active = False
    owner.save()

    refused(secret)


def test_key_watcher_reports_expired_keys_and_keys_of_inactive_owners(owner, django_user_model):
    left = django_user_model.objects.create_user("left")
    holding, expired, disabled = (
        str(issue_key(name="k", owner=person, scopes=["agent"])[0].pk) for person in (owner, owner, left)
    )
    ApiKey.objects.filter(pk=expired).update(expires_at=timezone.now())
    left.is_active = False
    left.save()

    assert ended_among({holding, expired, disabled}) == {expired, disabled}


def test_key_watcher_uses_the_same_sql_for_any_number_of_keys(owner):
    key_ids = [str(issue_key(name="k", owner=owner, scopes=["agent"])[0].pk) for _ in range(3)]
    sent = Mock(side_effect=lambda execute, *statement: execute(*statement))

    with connection.execute_wrapper(sent):
        ended_among({key_ids[0]})
        ended_among(set(key_ids))

    of_one, of_all = (call.args[1] for call in sent.call_args_list)
    assert of_all == of_one


def test_admin_scope_implies_agent_and_metrics_read_but_not_metrics_write(owner):
    _, secret = issue_key(name="k", owner=owner, scopes=["admin"])

    principal = principal_of(secret)

    assert principal.has_any("agent")
    assert principal.has_any("metrics:read")
    assert not principal.has_any("metrics:write")


def test_last_used_at_is_updated_at_most_once_a_minute(owner, django_assert_num_queries):
    key, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)
    key.refresh_from_db()
    first = key.last_used_at
    forget_keys()

    with django_assert_num_queries(1):
        principal_of(secret)

    key.refresh_from_db()
    assert key.last_used_at == first


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "event loop"])
def test_last_used_at_is_set_only_by_a_valid_credential(owner, monkeypatch, is_async):
    monkeypatch.setattr(lookup, "CACHE_S", 0.0)
    key, secret = issue_key(name="k", owner=owner, scopes=["metrics:write"])
    token, _ = issue_session_token(principal_of(secret), student_id="s1", app_name="maths", ttl_s=60)

    def counts_as_use(credential):
        ApiKey.objects.update(last_used_at=None)
        with suppress(Problem):
            run_concurrently(
                asyncio.run, keys.principal_of_async(credential)
            ).result() if is_async else principal_of(credential)
        return ApiKey.objects.get(pk=key.pk).last_used_at is not None

    assert [counts_as_use(credential) for credential in (secret, token)] == [True, True]
    assert [counts_as_use(credential + "x") for credential in (secret, token)] == [False, False]


def test_cached_key_costs_no_query(owner, monkeypatch, django_assert_num_queries):
    monkeypatch.setattr(lookup, "CACHE_S", 60.0)
    _, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)

    with django_assert_num_queries(0):
        principal_of(secret)


@pytest.mark.parametrize("scopes", [[], ["root"], ["agent", "everything"]])
def test_unknown_or_no_scopes_are_refused(owner, scopes):
    with pytest.raises(ValidationError):
        issue_key(name="k", owner=owner, scopes=scopes)


def test_session_token_is_limited_to_its_student_and_app(owner):
    _, secret = issue_key(name="k", owner=owner, scopes=["metrics:write"], app_name="maths")

    now = timezone.now().replace(microsecond=0)
    token, ends = issue_session_token(
        principal_of(secret), student_id="s1", app_name="maths", ttl_s=60, now=now
    )
    principal = principal_of(token)

    assert (principal.kind, principal.user) == ("student", None)
    assert (principal.student_id, principal.app_name) == ("s1", "maths")
    assert principal.scopes == {"metrics:write"}
    assert ends == now + timedelta(seconds=60)


def test_distinct_students_have_distinct_subjects_despite_colons_in_ids(owner):
    issuer = principal_of(issue_key(name="k", owner=owner, scopes=["metrics:write"])[1])
    learners = [("maths", "7b:ada"), ("maths:7b", "ada"), ("maths", "ada")]

    tokens = [
        issue_session_token(issuer, student_id=student_id, app_name=app_name, ttl_s=60)[0]
        for app_name, student_id in learners
    ]

    assert len({principal_of(token).subject for token in tokens}) == len(learners)


def test_distinct_signed_in_users_have_distinct_subjects(owner, admin_user):
    assert keys.principal_of_user(owner).subject != keys.principal_of_user(admin_user).subject


def test_session_token_is_refused_after_expiry_or_key_revocation(owner):
    key, secret = issue_key(name="k", owner=owner, scopes=["metrics:write"])
    issuer = principal_of(secret)
    over, _ = issue_session_token(
        issuer, student_id="s1", app_name="maths", ttl_s=60, now=timezone.now() - timedelta(seconds=61)
    )
    token, _ = issue_session_token(issuer, student_id="s1", app_name="maths", ttl_s=60)

    refused(over)
    principal_of(token)
    revoke_key(key)
    refused(token)


def test_session_token_with_tampered_claims_is_refused(owner):
    _, secret = issue_key(name="k", owner=owner, scopes=["metrics:write"])
    token, _ = issue_session_token(principal_of(secret), student_id="s1", app_name="maths", ttl_s=60)
    other, _ = issue_session_token(principal_of(secret), student_id="s2", app_name="maths", ttl_s=60)

    refused(other.rpartition(".")[0] + "." + token.rpartition(".")[2])


def test_session_token_with_another_keys_prefix_is_refused(owner):
    """It would otherwise outlive its own key, and get the other key's origins and record store."""
    (ours, secret), (other, _) = (issue_key(name="k", owner=owner, scopes=["metrics:write"]) for _ in "ab")
    token, _ = issue_session_token(principal_of(secret), student_id="s1", app_name="maths", ttl_s=60)

    refused(token.replace(ours.prefix, other.prefix))


def test_session_token_is_refused_under_another_secret_key(owner, settings):
    _, secret = issue_key(name="k", owner=owner, scopes=["metrics:write"])
    token, _ = issue_session_token(principal_of(secret), student_id="s1", app_name="maths", ttl_s=60)

    settings.SECRET_KEY = "another-key-for-tests-0123456789abcdef"

    refused(token)


def test_session_token_of_a_key_without_write_scope_is_refused(owner):
    _, secret = issue_key(name="k", owner=owner, scopes=["metrics:read"])

    refused(issue_session_token(principal_of(secret), student_id="s1", app_name="maths", ttl_s=60)[0])


def test_cached_key_works_during_a_database_outage_until_the_stale_limit(owner, monkeypatch, settings):
    def away(_prefixes):
        raise OperationalError

    _, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)
    monkeypatch.setattr(lookup, "_read_all", away)
    monkeypatch.setattr(lookup, "CACHE_S", 0.0)
    assert principal_of(secret).user == owner

    settings.GAIA = replace(settings.GAIA, key_stale_limit_ms=0)
    with pytest.raises(Problem, match="cannot be checked") as refused:
        principal_of(secret)
    assert refused.value.as_json()["missing"] == ["database"]


@pytest.mark.parametrize(
    "end",
    [
        pytest.param(lambda rows: rows.update(revoked_at=timezone.now()), id="revoked"),
        pytest.param(lambda rows: rows.update(expires_at=timezone.now()), id="expired"),
        pytest.param(lambda rows: rows.delete(), id="deleted"),
    ],
)
def test_sweep_evicts_only_the_key_that_another_process_ended(owner, end, django_assert_num_queries):
    (key, ended), (_, kept) = (issue_key(name=name, owner=owner, scopes=["agent"]) for name in "ab")
    for secret in (ended, kept):
        principal_of(secret)
    end(ApiKey.objects.filter(pk=key.pk))

    with django_assert_num_queries(1):
        lookup.sweep_cache()

    assert [bool(keys.known_key(f"Bearer {secret}")) for secret in (ended, kept)] == [False, True]


def test_sweep_makes_no_query_once_every_key_is_past_the_stale_limit(
    owner, settings, django_assert_num_queries
):
    principal_of(issue_key(name="k", owner=owner, scopes=["agent"])[1])
    settings.GAIA = replace(settings.GAIA, key_stale_limit_ms=0)

    with django_assert_num_queries(0):
        lookup.sweep_cache()


@pytest.mark.django_db(transaction=True)
def test_revocation_reaches_the_fast_path_even_if_every_lookup_outlasts_its_timeout(owner, monkeypatch):
    key, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)
    ApiKey.objects.filter(pk=key.pk).update(revoked_at=timezone.now())  # by another process
    monkeypatch.setattr(lookup, "CACHE_S", 0.0)
    monkeypatch.setattr(lookup, "READ_TIMEOUT_S", 0.2)

    def is_refused_after_a_slow_lookup():
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("LOCK TABLE gaia_site_apikey")
            error = run_concurrently(asyncio.run, keys.principal_of_async(secret)).exception(20)
        return error is not None and error.slug == "not-authenticated"

    eventually(is_refused_after_a_slow_lookup, "the revoked key to be refused", 5)


@pytest.mark.django_db(transaction=True)
def test_stalled_lookup_delays_a_cached_key_only_once(owner, monkeypatch):
    _, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)
    monkeypatch.setattr(lookup, "CACHE_S", 0.0)
    monkeypatch.setattr(lookup, "READ_TIMEOUT_S", 0.2)

    async def check_often():
        async with asyncio.timeout(50 * lookup.READ_TIMEOUT_S):
            return [(await keys.principal_of_async(secret)).name for _ in range(100)]

    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK TABLE gaia_site_apikey")
        assert run_concurrently(asyncio.run, check_often()).result(20) == ["k"] * 100

    monkeypatch.setattr(lookup, "READ_TIMEOUT_S", 20)
    # Wait behind the stalled lookup, which could otherwise deadlock with the flush after this test.
    run_concurrently(asyncio.run, keys.principal_of_async(secret)).result(20)


def test_key_lookup_loads_the_full_owner_without_building_a_queryset(owner, monkeypatch):
    first, further = (issue_key(name=name, owner=owner, scopes=["agent"])[1] for name in "ab")
    principal_of(first)

    with monkeypatch.context() as patch:
        patch.setattr(ApiKeyQuerySet, "__init__", Mock(side_effect=AssertionError("a query is built")))
        principal = principal_of(further)

    assert model_to_dict(principal.user) == model_to_dict(owner)


def test_invented_keys_do_not_evict_valid_keys_from_the_cache(owner, monkeypatch, django_assert_num_queries):
    monkeypatch.setattr(lookup, "CACHE_SIZE", 3)
    monkeypatch.setattr(lookup, "CACHE_S", 60.0)
    _, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    principal_of(secret)

    for number in range(5):
        refused(f"gaia_{number:012}_x")

    with django_assert_num_queries(0):
        principal_of(secret)
        refused(f"gaia_{4:012}_x")


def test_key_is_known_from_first_use_until_the_key_is_refused(owner, monkeypatch):
    monkeypatch.setattr(lookup, "CACHE_S", 0.0)
    key, secret = issue_key(name="k", owner=owner, scopes=["metrics:write"])
    known = [bool(keys.known_key(f"Bearer {secret}"))]

    token, _ = issue_session_token(principal_of(secret), student_id="s", app_name="maths", ttl_s=60)
    known += [bool(keys.known_key(f"Bearer {shown}")) for shown in (secret, secret + "x", token, "")]
    ApiKey.objects.filter(pk=key.pk).update(revoked_at=timezone.now())
    refused(secret)

    assert known == [False, True, False, False, False]
    assert not keys.known_key(f"Bearer {secret}")


def test_revoking_one_key_leaves_other_keys_cached(owner):
    (leaked, its), (_, another) = (issue_key(name=name, owner=owner, scopes=["agent"]) for name in "ab")
    for secret in (its, another):
        principal_of(secret)

    revoke_key(leaked)

    assert [bool(keys.known_key(f"Bearer {secret}")) for secret in (its, another)] == [False, True]


def test_create_api_key_prints_a_working_key(owner, capsys):
    call_command("create_api_key", "--name", "ci", "--owner", "rosa", "--scope", "agent", "metrics:read")

    secret = capsys.readouterr().out.strip()

    assert principal_of(secret).scopes == {"agent", "metrics:read"}


def test_create_api_key_accumulates_repeated_scope_and_origin_options(owner, capsys):
    scopes = ("--scope", "metrics:write", "--scope", "metrics:read")
    origins = ("--origin", "https://a.example", "--origin", "https://b.example")

    call_command("create_api_key", "--name", "ci", "--owner", "rosa", *scopes, *origins)

    principal = principal_of(capsys.readouterr().out.strip())

    assert principal.scopes == {"metrics:write", "metrics:read"}
    assert principal.origins == ("https://a.example", "https://b.example")


def test_origin_is_stored_in_lower_case_without_a_trailing_slash(owner):
    key, _ = issue_key(
        name="web", owner=owner, scopes=["metrics:write"], allowed_origins=["https://App.example/"]
    )

    assert key.allowed_origins == ["https://app.example"]


@pytest.mark.parametrize("origin", ["*", "capacitor://localhost", "http://[::1]:8001", "http://my_app-1:81"])
def test_origin_may_have_any_scheme_and_kind_of_host(origin):
    assert keys.origins_of([origin]) == [origin]


def test_key_app_name_may_contain_a_slash(owner):
    _, secret = issue_key(name="web", owner=owner, scopes=["metrics:write"], app_name="acme/maths")

    assert principal_of(secret).app_name == "acme/maths"


def test_origin_is_stored_without_its_default_port(owner):
    given = ["https://a.example:443/", "http://b.example:80", "http://c.example:443"]

    key, _ = issue_key(name="web", owner=owner, scopes=["metrics:write"], allowed_origins=given)

    assert key.allowed_origins == ["https://a.example", "http://b.example", "http://c.example:443"]


@pytest.mark.parametrize(
    "origin",
    [
        *("app.example", "https://app.example/page", "https://", "https://a b"),
        *("https://*.app.example", "https://app.example,", "https://app.example:*", "https://bücher.example"),
    ],
)
def test_malformed_origin_is_refused(owner, origin):
    with pytest.raises(ValidationError, match="is not an origin"):
        issue_key(name="web", owner=owner, scopes=["metrics:write"], allowed_origins=[origin])


@pytest.mark.parametrize("page", ["https://app.example.evil.example", "https://app.example:8443"])
def test_origin_that_only_starts_with_an_allowed_origin_is_refused(owner, page):
    _, secret = issue_key(name="k", owner=owner, scopes=["agent"], allowed_origins=["https://app.example"])

    assert cors.headers(principal_of(secret), page) == {}
    with pytest.raises(Problem, match="not meant for"):
        cors.check(principal_of(secret), page)


def test_origins_of_expired_and_revoked_keys_are_not_allowed(owner):
    def listing(page, **more):
        return issue_key(name="k", owner=owner, scopes=["agent"], allowed_origins=[page], **more)[0]

    listing("https://alive.example")
    listing("https://expired.example", expires_at=timezone.now())
    revoke_key(listing("https://revoked.example"))

    assert cors._read_origins() & {f"https://{one}.example" for one in ("alive", "expired", "revoked")} == {
        "https://alive.example"
    }


def test_issue_key_refuses_an_inactive_owner(django_user_model):
    gone = django_user_model.objects.create_user("gone", is_active=False)

    with pytest.raises(ValidationError, match="'gone' is not active"):
        issue_key(name="ci", owner=gone, scopes=["agent"])


def test_create_api_key_reports_an_unknown_owner():
    with pytest.raises(CommandError, match="no user 'nobody'"):
        call_command("create_api_key", "--name", "ci", "--owner", "nobody", "--scope", "agent")


def test_create_api_key_refuses_an_inactive_owner(django_user_model):
    django_user_model.objects.create_user("gone", is_active=False)

    with pytest.raises(CommandError, match="'gone' is not active"):
        call_command("create_api_key", "--name", "ci", "--owner", "gone", "--scope", "agent")


@pytest.mark.django_db(transaction=True)
def test_locked_key_row_does_not_block_authentication(owner):
    key, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    parameters = connection.get_connection_params()
    names = ("dbname", "user", "password", "host", "port")
    with psycopg.connect(**{name: parameters[name] for name in names if parameters.get(name)}) as other:
        other.execute("SELECT 1 FROM gaia_site_apikey WHERE id = %s FOR UPDATE", [key.pk])

        assert principal_of(secret).key_id == str(key.pk)


@pytest.mark.django_db(transaction=True)
def test_key_works_while_the_database_is_read_only(owner, caplog):
    lookup._warn_of_unrecorded_use.cache_clear()
    key, secret = issue_key(name="k", owner=owner, scopes=["agent"])
    with connection.cursor() as cursor:
        # The setting lasts until a refused write closes the connection.
        cursor.execute("SET default_transaction_read_only = on")

    assert principal_of(secret).key_id == str(key.pk)
    assert ApiKey.objects.get(pk=key.pk).last_used_at is None
    assert "key_use_not_recorded" in caplog.text


def test_allowed_origins_are_cached_even_when_there_are_none(monkeypatch, django_assert_num_queries):
    monkeypatch.setattr(cors, "_known", (float("-inf"), frozenset()))

    with django_assert_num_queries(1):
        answers = [cors.preflight_headers("https://app.example", ["POST"]) for _ in range(3)]

    assert answers == [{"Vary": "Origin"}] * 3


async def test_concurrent_preflights_share_one_database_read(monkeypatch):
    read = Mock(return_value=frozenset({"https://app.example"}))
    monkeypatch.setattr(cors, "_known", (float("-inf"), frozenset()))
    monkeypatch.setattr(cors, "_read_origins", read)

    asking = (cors.preflight_headers_async("https://app.example", ["POST"]) for _ in range(100))
    allowed = {one["Access-Control-Allow-Origin"] for one in await asyncio.gather(*asking)}

    assert (allowed, read.call_count) == ({"https://app.example"}, 1)


def test_401_uses_the_last_known_origins_during_a_database_outage(monkeypatch):
    def away(*_call):
        raise OperationalError

    monkeypatch.setattr(cors, "_known", (float("-inf"), frozenset({"https://app.example"})))
    with connection.execute_wrapper(away):
        told = cors.refusal_headers("https://app.example")

    assert told["Access-Control-Allow-Origin"] == "https://app.example"
