"""Runs the files of docs/monitoring/ in a real Prometheus."""

import json
import math
import re
import subprocess
import time
from urllib.parse import urlencode

import pytest
from nodes import COLLECTION, DAY_SECONDS, MIB, ROOT, Lab, call, repeating, unusable, wait_for

RULES = ROOT / "docs/monitoring/alerts.yml"
RULE_TESTS = ROOT / "docs/monitoring/alerts_test.yml"
DASHBOARD = ROOT / "docs/monitoring/dashboard.json"
PAGE = ROOT / "docs/operating/alerts.md"


class Prometheus:
    """Scrapes each cluster of the lab as the job ratoon-NAME."""

    def __init__(self, lab: Lab, interval: str):
        self.address = lab.new_address()
        directory = lab.directory / "prometheus"
        directory.mkdir()
        jobs = [
            {"job_name": f"ratoon-{cluster.name}", "static_configs": [{"targets": [node.http for node in cluster.nodes]}]}
            for cluster in lab.clusters
        ]
        intervals = {"scrape_interval": interval, "evaluation_interval": interval}
        config = directory / "config.yml"
        config.write_text(json.dumps({"global": intervals, "rule_files": [str(RULES)], "scrape_configs": jobs}))
        flags = [f"--config.file={config}", f"--storage.tsdb.path={directory}/data", f"--web.listen-address={self.address}"]
        lab.spawn(["prometheus", *flags], directory / "prometheus.log")
        self.wait_for(f"sum(up) == {sum(len(cluster.nodes) for cluster in lab.clusters)}")

    def query(self, expression: str) -> list[dict]:
        return json.loads(call(self.address, f"GET /api/v1/query?{urlencode({'query': expression})}"))["data"]["result"]

    def wait_for(self, expression: str) -> None:
        """Waits until the expression has a value that a graph can show."""
        wait_for(expression, lambda: any(math.isfinite(float(found["value"][1])) for found in self.query(expression)))

    def wait_for_alert(self, name: str, cluster: str, code: str = "") -> None:
        self.wait_for(f'count(ALERTS{{alertstate="firing", alertname="{name}", job="ratoon-{cluster}", code="{code}"}}) == 1')


def promtool(*arguments: object) -> None:
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_rules_pass_their_unit_tests():
    promtool("check", "rules", RULES)
    promtool("test", "rules", RULE_TESTS)


def test_every_alert_has_a_unit_test_and_a_section_of_the_page():
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text())
    assert re.findall(r"^### (\w+)", PAGE.read_text(), re.MULTILINE) == alerts
    assert re.findall(r"runbook: docs/operating/alerts.md#(\w+)", RULES.read_text()) == [name.lower() for name in alerts]
    assert set(re.findall(r"- alertname: (\w+)", RULE_TESTS.read_text())) == set(alerts)


def test_the_rule_for_failures_has_all_errors_of_the_cluster():
    documented = re.findall(r"^\| `(\w+)` \| \w+ \| (?:5\d\d|429) ", (ROOT / "docs/reference/errors.md").read_text(), re.MULTILINE)
    counted = re.search(r'code=~"(.*?)"', RULES.read_text())[1].split("|")
    # A quota is a limit of the client.
    assert set(counted) == set(documented) - {"quota_exceeded"}


def test_the_configuration_on_the_page_is_valid(tmp_path):
    config = tmp_path / "prometheus.yml"
    config.write_text(re.search(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)[1])
    promtool("check", "config", "--syntax-only", config)


def test_every_query_of_the_dashboard_returns_data(lab):
    centre, site, _ = lab.centre_and_site()
    assert centre.nodes[0].call("GET /metrics").count('le="+Inf"'), "without this bucket, a histogram has no quantiles"
    # Two nodes have a channel, and a notice.
    centre.add_voter()
    centre.schedule_backups()
    site.ok("mirror create centre:prod copy")
    site.ok("mirror create prod centre:pushed")
    prometheus = Prometheus(lab, interval="2s")
    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    with centre.writing(), repeating(lambda: centre.nodes[0].call(f"GET /v1/records/{COLLECTION}/absent"), 1):
        for query in queries:
            prometheus.wait_for(query.replace("$job", "ratoon-centre").replace("$__rate_interval", "1m"))
    lab.measurements.append(f"{len(queries)} queries")


@pytest.mark.slow
def test_faults_fire_alerts_and_a_night_without_power_does_not(lab):
    _, site, relay = lab.centre_and_site()
    site.ok("mirror create centre:prod copy")
    three, shop = lab.cluster(3, "three"), lab.cluster(name="shop")
    small = lab.cluster(name="small", disk_bytes=256 * MIB, settings={"storage.disk_reserve_bytes": 16 * MIB})
    store = small.schedule_backups()
    # The interval is that of the page.
    prometheus = Prometheus(lab, interval="15s")

    with unusable(store), small.writing(pause_seconds=2):
        relay.set_cut(True)
        small.nodes[0].leave_free(48 * MIB)
        shop.nodes[0].restart_after(DAY_SECONDS // 2)
        three.nodes[2].kill()
        killed = time.monotonic()
        prometheus.wait_for_alert("RatoonNodeDown", "three")
        lab.measurements.append(f"the alert for the dead node fired after {time.monotonic() - killed:.0f} s")
        prometheus.wait_for_alert("RatoonWarning", "three", "node_unreachable")
        prometheus.wait_for_alert("RatoonWarning", "small", "disk_filling")
        prometheus.wait_for_alert("RatoonWarning", "small", "backup_failing")
        prometheus.wait_for_alert("RatoonWarning", "site", "mirror_disconnected")

    prometheus.wait_for('ratoon_conditions{job="ratoon-shop", code="clock_unconfirmed"} > 0')
    assert prometheus.query('last_over_time(ALERTS{job="ratoon-shop", code=~"clock.*"}[1h])') == []
    prometheus.wait_for('absent(ALERTS{job="ratoon-shop", severity!="info"})')
