"""Tests of the Helm chart that need no Kubernetes. `docker/scripts/manifests --check` runs them."""
import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import yaml


def run(*command, text=None):
    return subprocess.run(command, input=text, text=True, capture_output=True, timeout=60)


def template(values):
    return run("helm", "template", "main", "docker/chart", "-n", "shop", "-f", "-", text=json.dumps(values))


def render(**values):
    """Returns the objects by their kind and name."""
    done = template(values)
    assert done.returncode == 0, done.stderr
    return {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(done.stdout) if it}


def load(path):
    return yaml.safe_load(Path(path).read_text())


ADDITIONS = load("tests/chart/additions.yml")


class Chart(unittest.TestCase):
    maxDiff = None

    def test_additions_reach_their_objects(self):
        objects = render(**ADDITIONS, monitoring={"enabled": True})
        for key, it in objects.items():
            self.assertEqual(it["metadata"]["labels"]["tier"], "0", key)
        for kind, value in ("ServiceAccount", "serviceAccount"), ("Service", "service"):
            self.assertLessEqual(ADDITIONS[value]["annotations"].items(), objects[kind, "main"]["metadata"]["annotations"].items())
        self.assertLessEqual(ADDITIONS["replicaService"].items(), objects["Service", "main-replicas"]["spec"].items())
        hathi, _, sidecar = objects["StatefulSet", "main"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual(sidecar["securityContext"], hathi["securityContext"] | {"readOnlyRootFilesystem": False})

    def test_additions_change_nothing_that_is_immutable(self):
        plain, extended = (it["StatefulSet", "main"]["spec"] | {"template": None} for it in (render(), render(**ADDITIONS)))
        self.assertEqual(plain, extended)

    def test_the_values_of_an_earlier_chart_are_enough(self):
        # `helm upgrade --reuse-values` does not read the defaults of the new chart.
        later = [*ADDITIONS, "certificateSecret", "backupSecret", "fromBackup", "walStorage"]
        self.assertEqual(render(**dict.fromkeys(later)), render())

    def test_no_secret_is_rendered(self):
        self.assertEqual([set(it) for key, it in render().items() if key[0] == "Secret"], [{"apiVersion", "kind", "metadata"}])
        for template in Path("docker/chart/templates").iterdir():
            self.assertNotIn("lookup", template.read_text(), template)

    def test_a_case_follows_each_task_of_the_page(self):
        table = Path("docs/kubernetes.md").read_text().split("| Task |")[1].split("\n\n")[0]
        cases = "".join(Path("docker/kubernetes-node", name).read_text() for name in ("tasks", "nodes"))
        self.assertEqual(set(re.findall(r"^\| (.*?) \| `", table, re.M)), set(re.findall(r"task '(.*?)'", cases)))

    def test_a_release_changes_only_what_it_or_the_last_one_declares(self):
        slot = {"slots": {"a": {"type": "physical"}}}
        for present, earlier, declared, expected in [
            ({"ttl": 50, "pause": True}, {"ttl": 40}, {"ttl": 40}, {"ttl": 40, "pause": True}),
            ({"ttl": 50}, {}, {}, {"ttl": 50}),
            ({"ttl": 40}, {"ttl": 40}, {}, {"ttl": 30}),
            ({"failsafe_mode": True}, {}, {"failsafe_mode": False}, {"failsafe_mode": False}),
            ({"slots": {"a": {"type": "physical"}, "b": {}}}, slot, {}, {"slots": {"b": {}}}),
            ({}, slot, {}, {}),
            ({"slots": None}, {}, slot, slot),
            ({"list": [1, 2]}, {}, {"list": [3]}, {"list": [3]}),
        ]:
            text = json.dumps([present, earlier, {"declared": declared, "defaults": {"ttl": 30}}])
            self.assertEqual(json.loads(run("jq", "-f", "docker/pod/settings.jq", text=text).stdout), expected, text)

    def test_a_shared_parameter_is_refused_where_it_has_no_effect(self):
        line = re.search(r"only in the dynamic configuration:\n(.*)", Path("docs/configuration.md").read_text())[1]
        for name in line.split("`")[1::2]:
            self.assertIn("move it", template({"config": {"postgresql": {"parameters": {name: 1}}}}).stderr, name)

    def test_null_removes_an_entry_and_an_empty_text_does_not(self):
        objects = render(commonLabels={"gone": None, "team": "a"}, podLabels={"team": ""}, podAnnotations={"gone": None},
                         service={"type": None, "annotations": {"gone": None}}, monitoring={"enabled": True})
        self.assertNotRegex(json.dumps(list(objects.values())), '"gone"|: null')
        self.assertEqual(objects["StatefulSet", "main"]["spec"]["template"]["metadata"]["labels"]["team"], "")

    def test_a_wrong_addition_is_refused(self):
        for value, given, words in [
            ("podLabels", {"role": "primary"}, "key role"),
            ("commonLabels", {"application": "shop"}, "key application"),
            ("podAnnotations", {"status": "new"}, "key status"),
            ("serviceAccount", {"annotations": {"helm.sh/resource-policy": ""}}, "remove it"),
            ("service", {"selector": {}}, "selector"),
            ("extraEnv", [{"name": "PATRONI_SCOPE", "value": "other"}], "use the value config"),
            ("extraVolumes", [{"name": "data", "emptyDir": {}}], "name data"),
            ("extraVolumes", [{"name": "shm", "emptyDir": {}}], "name shm"),
            ("extraVolumeMounts", [{"name": "missing", "mountPath": "/mnt"}], "does not exist"),
            ("extraVolumeMounts", [{"name": "shm", "mountPath": "/var/lib/postgresql/"}], "would hide"),
            ("extraVolumeMounts", [{"name": "shm", "mountPath": "/var/lib/postgresql/data"}], "would hide"),
            ("extraVolumeMounts", [{"name": "shm", "mountPath": "/var/lib/postgresql/data/pg_wal"}], "would hide"),
            ("extraVolumeMounts", [{"name": "shm", "mountPath": "/var/run/postgresql"}], "would hide"),
            ("extraVolumeMounts", [{"name": "shm", "mountPath": "/etc/hathi/main.yml"}], "would hide"),
            ("extraEnvFrom", [{"prefix": "PATRONI_", "secretRef": {"name": "s"}}], "use the value config"),
            ("config", {"kubernetes": {"role_label": "team"}}, "must be role"),
            ("config", {"postgresql": {"pg_hba": ["local all all peer"]}}, "add: hostssl replication"),
            ("config", {"postgresql": {"data_dir": "/tmp/data"}}, "belongs to the chart"),
            ("config", {"postgresql": {"parameters": {"ssl": False}}}, "belongs to the chart"),
            ("config", {"restapi": {"verify_client": "required"}}, "probes"),
            ("config", {"backup": {"repository": "/tmp/backups"}}, "no shared volume"),
            ("fromBackup", {"repository": "s3://b"}, "a purpose"),
            ("fromBackup", {"repository": "s3://b", "purpose": "rebuild"}, "no backups"),
            ("walStorage", {"className": "fast"}, "size"),
            ("commonLabels", {"team": "a b"}, "pattern"),
            ("replicaService", {"loadBalancerSourceRanges": ["10.0.0.0/8"]}, "type LoadBalancer"),
            ("sidecars", [{"name": "postgres_exporter", "image": "i"}], "pattern"),
            ("sidecars", [{"name": "s", "image": "i", "ports": [{"containerPort": 5432}]}], "port 5432"),
            ("sidecars", [{"name": "s", "image": "i", "ports": [{"name": "rest", "containerPort": 80}]}], "port rest"),
            ("sidecars", [{"name": "secrets", "image": "i"}], "name secrets"),
            ("sidecars", [{"name": "s", "image": "i", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}], "does not exist"),
        ]:
            with self.subTest(value=value, given=given):
                done = template({value: given})
                self.assertNotEqual(done.returncode, 0)
                self.assertRegex(done.stderr, f"{value}.*{words}")

    def test_each_section_of_the_configuration_is_allowed_or_refused_on_purpose(self):
        table = Path("src/config/key_table.rs").read_text().split("\nkeys! {")[1]
        keys = re.findall(r'"([a-z][\w.]*)": [A-Z]', table)
        allowed = load("docker/chart/values.schema.json")["properties"]["config"]["properties"]
        refused = {
            "the chart names the cluster and its members": "name scope namespace",
            "Kubernetes is the store": "etcd etcd3 consul zookeeper exhibitor redis raft",
            "all members have the same file": "site citus",
            "a Pod lacks the rights": "floating_address watchdog",
            "the guard is the only fence of a Pod": "guard",
            "they have no effect": "thread_pool_size thread_stack_size",
        }
        self.assertCountEqual({key.split(".")[0] for key in keys}, [*allowed, *" ".join(refused.values()).split()])

    def test_each_size_has_the_defaults_of_hathi_init(self):
        def settings(file):
            # Each has its own paths and addresses.
            dynamic = file["bootstrap"]["dcs"]
            del dynamic["postgresql"]["pg_hba"]
            parameters = {name: value for name, value in file["postgresql"]["parameters"].items() if "/" not in value}
            users = {login: it["username"] for login, it in file["postgresql"]["authentication"].items()}
            return dynamic, file["bootstrap"]["initdb"], parameters, users

        for members in 3, 4, 5, 7, 16:
            with self.subTest(members=members), tempfile.TemporaryDirectory() as room:
                os.chmod(room, 0o777)
                others = ",".join(f"127.0.81.{n + 2}" for n in range(members - 1))
                done = run(os.environ["HATHI_BINARY"], "init", "--yes", "--address=127.0.81.1", f"--others={others}",
                           "--postgres-port=8132", "--api-port=8108", "--raft-port=8122",
                           f"--directory={room}", f"--file={room}/main.yml")
                self.assertEqual(done.returncode, 0, done.stderr)
                of_chart = yaml.safe_load(render(replicas=members)["ConfigMap", "main-file"]["data"]["main.yml"])
                # Only in the chart is the store something else than the members.
                self.assertIs(of_chart["bootstrap"]["dcs"].pop("failsafe_mode"), True)
                self.assertEqual(settings(of_chart), settings(load(f"{room}/main.yml")))

    def test_the_alerts_fire_as_on_machines_and_only_for_their_release(self):
        rules = render(monitoring={"enabled": True})["PrometheusRule", "main"]["spec"]
        self.assertNotIn(("PrometheusRule", "main"), render(monitoring={"enabled": True, "alerts": False}))
        tests = []
        for job in "shop/main", "other/main":
            for test in load("tests/alerts.yml")["tests"]:
                for it in test["input_series"]:
                    it["series"] = re.sub(r'job="hathi",? ?', "", it["series"]).replace("{", f'{{job="{job}",')
                for it in test["promql_expr_test"]:
                    it["expr"] = it["expr"].replace("ALERTS{", 'ALERTS{namespace="shop",')
                    if job != "shop/main":
                        it["exp_samples"] = []
                tests.append(test)
        with tempfile.TemporaryDirectory() as room:
            Path(room, "rules.yml").write_text(json.dumps(rules))
            Path(room, "tests.yml").write_text(json.dumps(load("tests/alerts.yml") | {"rule_files": ["rules.yml"], "tests": tests}))
            done = run("promtool", "test", "rules", f"{room}/tests.yml")
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)


unittest.main()
