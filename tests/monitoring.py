"""A minimal parser of the PromQL queries in deploy/monitoring: their metrics, jobs and labels."""

import json
import re
from typing import Any

import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.running import ROOT

FOLDER = ROOT / "deploy" / "monitoring"
SELECTOR = re.compile(r"(\w+)\{([^}]*)\}")
MATCHER = re.compile(r'(\w+)(=~?)"([^"]*)"')
ENDINGS = {"counter": ("_total",), "histogram": ("_bucket", "_count", "_sum")}


def rules() -> list[dict[str, Any]]:
    groups = yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def queries() -> list[tuple[str, str]]:
    """Return each alert or panel expression, with the summary or legend that shows its labels."""
    panels = json.loads((FOLDER / "dashboard.json").read_text())["panels"]
    targets = [target for panel in panels for target in panel.get("targets", ())]
    targets = [target for target in targets if "ALERTS{" not in target["expr"]]  # Prometheus' own series
    return [
        *((rule["expr"], rule["annotations"]["summary"]) for rule in rules()),
        *((target["expr"], target.get("legendFormat", "")) for target in targets),
    ]


def job_of(matchers: str) -> str:
    """Return the pattern of the `job` label among a selector's `matchers`."""
    return next(value for label, _, value in MATCHER.findall(matchers) if label == "job")


def metrics_asked_of(job: str) -> set[str]:
    """Return the metrics that the queries read from `job`, except `up`, which Prometheus generates."""
    selectors = [found for expression, _ in queries() for found in SELECTOR.findall(expression)]
    return {name for name, matchers in selectors if re.fullmatch(job_of(matchers), job)} - {"up"}


def names_in(scraped: str) -> set[str]:
    """Return the metric names declared in a scrape, including those without samples yet."""
    families = text_string_to_metric_families(scraped)
    return {family.name + ending for family in families for ending in ENDINGS.get(family.type, ("",))}
