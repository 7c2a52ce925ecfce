"""The admin's app health pages, which show an app's developers what was refused and how to fix it."""

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from usability.admin.apps import ADVICE
from usability.ingest.health import REFUSALS
from usability.ingest.roster import types_by_app
from usability.models import App, AppHealthCount

pytestmark = pytest.mark.django_db


@pytest.fixture
def counts():
    hour = timezone.now().replace(minute=0, second=0, microsecond=0)
    App.objects.create(name="quiet-app")
    for app_name, measure, label, count in (
        ("maths", "accepted", "", 80),
        ("maths", "late", "", 20),
        ("maths", "rejected", "bad_id", 7),
        ("maths", "dead_click", "item-9", 5),
        ("maths", "rage_click", "", 2),
        ("maths", "sdk", "1.0.0", 80),
        ("piano", "accepted", "", 3),
    ):
        AppHealthCount.objects.create(app_name=app_name, hour=hour, measure=measure, label=label, count=count)


def page(client, name, *args, **query):
    return client.get(reverse(f"admin:{name}", args=args), query)


def test_health_list_shows_every_app_with_rejections_first(operator, counts):
    text = page(operator, "usability_apps_health").content.decode()

    assert text.index("maths") < text.index("piano") < text.index("quiet-app")
    assert "bad_id" in text
    assert "25 %" in text
    assert reverse("admin:usability_app_health", args=["maths"]) in text


def test_app_health_page_shows_advice_items_and_sdk_versions(operator, counts):
    text = page(operator, "usability_app_health", "maths", span="week").content.decode()

    assert ADVICE["bad_id"] in text
    assert "item-9" in text
    assert "not reported" in text
    assert "1.0.0 (80)" in text
    assert "validate_only=1" in text


def test_health_pages_show_their_start_hour_capped_counts_and_scope(operator, counts):
    hour = AppHealthCount.objects.first().hour
    for measure, label in (("rejected", "unknown_verb"), *(("dead_click", f"i-{n}") for n in range(30))):
        AppHealthCount.objects.create(app_name="piano", hour=hour, measure=measure, label=label, count=1)

    of_all, of_piano = (
        page(operator, "usability_apps_health"),
        page(operator, "usability_app_health", "piano"),
    )

    assert of_piano.context["since"].time().isoformat().endswith(":00:00")
    assert "20+, 0, 0" in of_all.content.decode()
    assert "xAPI" in of_piano.context["reasons"][0][2]
    assert "These counts exclude" in page(operator, "usability_app_health", "quiet-app").content.decode()


def test_change_lists_link_to_the_health_pages(operator, counts):
    assert (
        reverse("admin:usability_apps_health")
        in page(operator, "usability_apphealthcount_changelist").content.decode()
    )
    assert (
        reverse("admin:usability_app_health", args=["quiet-app"])
        in page(operator, "usability_app_changelist").content.decode()
    )


def test_health_page_returns_404_for_unknown_app_and_403_without_permission(
    operator, counts, django_user_model
):
    assert page(operator, "usability_app_health", "nothing").status_code == 404
    stranger = Client()
    stranger.force_login(django_user_model.objects.create_user("clerk", is_staff=True))

    assert page(stranger, "usability_apps_health").status_code == 403
    assert page(stranger, "usability_app_health", "maths").status_code == 403


def test_health_page_returns_404_for_an_app_name_with_nul(operator):
    assert page(operator, "usability_app_health", "maths\0").status_code == 404


def test_every_ingest_rejection_reason_has_advice():
    import re

    from tests.running import ROOT

    source = "".join(path.read_text() for path in (ROOT / "usability" / "ingest" / "decode").glob("*.py"))
    counted = set(re.findall(r'"((?:bad|unknown|too|not|wrong)_[a-z]+|missing|foreign_app)"', source))
    of_standards = re.findall(r'return "(\w+)"', (ROOT / "usability" / "ingest" / "health.py").read_text())

    assert {*counted, *REFUSALS.values(), *of_standards} == ADVICE.keys()


@pytest.mark.parametrize(
    ("written", "kept"),
    [
        ("", []),
        ("drag\r\ndrop", ["drag", "drop"]),
        ('[{"name":"drag"}]', None),
        ("drag and drop", None),
        ("x" * 101, None),
        ("rating", None),  # Detection would read it as a rating out of five stars.
    ],
)
def test_app_metric_types_are_entered_one_per_line_and_validated(operator, written, kept):
    """A value that ingest cannot read would stop the metrics of every app."""
    answer = operator.post(reverse("admin:usability_app_add"), {"name": "lab", "metric_types": written})

    assert answer.status_code == (200 if kept is None else 302)
    assert App.objects.values_list("metric_types", flat=True).first() == kept
    assert types_by_app() == ({"lab": frozenset(kept)} if kept else {})


@pytest.mark.parametrize(("kept", "shown"), [(["drag", "drop"], "drag\ndrop"), (5, "5"), ([{}], "{}")])
def test_app_form_shows_metric_types_even_if_the_stored_value_is_malformed(operator, kept, shown):
    app = App.objects.create(name="lab", metric_types=kept)

    assert (
        page(operator, "usability_app_change", app.pk).context["adminform"].form["metric_types"].value()
        == shown
    )


def test_health_page_does_not_send_an_xapi_app_to_the_metrics_endpoint(operator, counts):
    hour = AppHealthCount.objects.first().hour
    AppHealthCount.objects.create(
        app_name="piano", hour=hour, measure="rejected", label="unknown_verb", count=1
    )

    assert "To debug a body sent to" in page(operator, "usability_app_health", "piano").text
