"""Runs the chart and the manifests on a real control plane, with the pods in Podman."""

import json
import os
from datetime import datetime
from itertools import pairwise
from pathlib import Path

from iam import ROLE_ANNOTATION, start_sts
from kubelet import API_SERVER, TOKEN, Kubelet, call, find_address, inspect
from sandbox import ARTIFACTS, REPOSITORY, VERSION, SandboxTest, read_commands, run, sh, wait_for

MANIFESTS = REPOSITORY / "kvd/packaging/containers"
CHART = f"kvd-{VERSION}-chart.tgz"
HELM_3 = REPOSITORY / "target/helm3/bin/helm"
ZONES = {"m1": "a", "m2": "a", "m3": "b", "m4": "b", "m5": "c"}
RESTRICT = "kubectl label namespace kvd pod-security.kubernetes.io/enforce=restricted\n"
SECURED = "--set tlsSecret=kvd-tls --set accessSecret=kvd-access"

# `kubectl exec` needs a real kubelet.
EXEC = """kubectl() {
    case "$1 $2" in
        "exec -i") podman exec -i kvd-$3 "${@:5}" ;;
        exec*) podman exec kvd-$2 "${@:4}" ;;
        *) command kubectl "$@" ;;
    esac
}
"""


def section(heading):
    return "".join(read_commands("kubernetes.md", heading))


def with_functions(script):
    return sh(EXEC + read_commands("kubernetes.md", "Install the chart")[1] + script)


def extract_released_chart():
    sh(f"git -C {REPOSITORY} archive 61de8400:kvd/packaging helm monitoring | tar -x")
    return "helm/kvd"


def list_init_objects():
    return sh("kubectl get job,pod -l app=kvd-init -o name").split()


def write_backup_settings(settings):
    settings = settings | {"AWS_CA_BUNDLE": "/etc/kvd/ca.crt"}
    Path("backup.env").write_text("".join(f"{k}={v}\n" for k, v in settings.items()))


def define_monitoring_resource(kind):
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }
    sh("kubectl apply -f -", input=json.dumps(definition))


class ChartTest(SandboxTest):
    def test_manifests_are_generated_from_the_chart(self):
        run(REPOSITORY / "kvd/packaging/helm/render", ".")
        for name in ["kubernetes.yaml", "backup-cronjob.yaml"]:
            self.assertEqual(Path(name).read_text(), (MANIFESTS / name).read_text())

    def test_rendered_manifests_create_a_cluster_only_on_request(self):
        for helm in ["helm", HELM_3]:
            render = f"{helm} template kvd {ARTIFACTS / CHART} --set insecure=true"
            self.assertNotIn("cluster init", sh(render))
            self.assertIn("cluster init", sh(f"{render} --set render.initPod=true"))

    def test_readiness_is_not_delayed_if_kvctl_restarts_the_pods(self):
        # kvctl does not wait for the probe, so a delay would remove every pod from the Service.
        values = "insecure=true,updateStrategy=OnDelete"
        manifests = sh(f"helm template {ARTIFACTS / CHART} --set {values}")
        self.assertNotIn("successThreshold", manifests)

    def test_invalid_values_are_rejected(self):
        for values, message in [
            ("replicas=3", "set either tlsSecret"),
            ("insecure=true,tlsSecret=a", "set either tlsSecret"),
            ("insecure=true,accessSecret=a", "accessSecret requires tlsSecret"),
            ("tlsSecret=a", "set either accessSecret"),
            ("tlsSecret=a,accessSecret=a,allowAnonymous=true", "set either accessSecret"),
            ("insecure=true,env.KVD_LISTEN=a", "the chart manages"),
            ("insecure=true,backup.keep=3", "keep"),
            ("insecure=true,zones=true,render.initPod=true", "cannot assign zones"),
        ]:
            self.assertIn(message, sh(f"! helm template {ARTIFACTS / CHART} --set {values}"))


class ClusterTest(SandboxTest):
    def setUp(self):
        super().setUp()
        os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())
        sh(f"""
            cp {ARTIFACTS / CHART} .
            podman network rm --force pods && podman network create pods
            openssl genrsa -out accounts.key 2048
            echo {TOKEN},admin,admin,system:masters > tokens.csv
            kubectl config set-cluster test --server {API_SERVER} --insecure-skip-tls-verify
            kubectl config set-credentials admin --token {TOKEN}
            kubectl config set-context test --cluster test --user admin
            kubectl config use-context test
        """)
        self.start("etcd --data-dir etcd")
        server = self.start(
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir api"
            " --bind-address 127.0.0.1 --advertise-address 192.0.2.1"
            " --endpoint-reconciler-type none"
            " --token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/24"
            " --service-account-issuer test --service-account-key-file accounts.key"
            " --service-account-signing-key-file accounts.key"
            " --disable-admission-plugins TaintNodesByCondition"
        )
        self.addCleanup(server.kill)
        wait_for("readyz check passed", "kubectl get --raw /readyz?verbose")
        options = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        self.start(
            f"kube-controller-manager {options} --controllers '*,-node-lifecycle-controller'"
        )
        self.start(f"kube-scheduler {options}")
        for name, zone in ZONES.items():
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
            status = {"allocatable": {"cpu": "8", "memory": "32Gi", "pods": "100"}}
            call("nodes", "POST", {"metadata": {"name": name, "labels": labels}, "status": status})
        for name in [f"volume-{number}" for number in range(6)]:
            spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"]}
            spec["hostPath"] = {"path": "/unused"}
            call("persistentvolumes", "POST", {"metadata": {"name": name}, "spec": spec})
        kubelet = Kubelet()
        kubelet.start()
        self.addCleanup(kubelet.stop)
        sh(section("Create the secrets"))
        wait_for("serviceaccount/default", "kubectl get serviceaccounts -o name")

    def test_manual_installs_backs_up_and_scales_a_cluster_with_zones(self):
        write_backup_settings(self.start_s3())
        sh(RESTRICT + section("Install the chart"))
        with_functions(section("Create the cluster") + "kvctl put cart apples")
        with_functions(section("Enable backups and monitoring"))
        with_functions("kvctl delete cart\n" + section("Restore a backup"))
        # The second round reuses the name of the removed node.
        for _ in range(2):
            with_functions(section("Scale up"))
            nodes = json.loads(with_functions("kvctl nodes list -o json"))["data"]
            pods = call("namespaces/kvd/pods?labelSelector=app%3Dkvd")["items"]
            actual = {pod["metadata"]["name"]: ZONES[pod["spec"]["nodeName"]] for pod in pods}
            self.assertEqual({node["name"]: node["zone"] for node in nodes}, actual)
            self.assertEqual((len(actual), set(actual.values())), (4, {"a", "b", "c"}))
            with_functions(section("Scale down"))
        sh("kubectl delete pvc data-kvd-0 --wait=false && kubectl delete pod kvd-0")
        with_functions("started kvd-0")
        wait_for("kvd-0 down", "podman exec kvd-kvd-1 kvctl status")
        with_functions(section("Replace a lost volume"))
        wait_for("apples", "podman exec kvd-kvd-0 kvctl get cart --r 3")
        with_functions("kvctl check --require healthy --wait\n" + section("Upgrade"))
        report = with_functions("kvctl doctor --skip checked")
        self.assertNotIn("WARN", report)

    def test_chart_creates_a_secured_cluster_with_monitoring(self):
        for kind in ["PodMonitor", "PrometheusRule"]:
            define_monitoring_resource(kind)
        sh(RESTRICT + "kubectl wait crd --all --for condition=Established")
        values = "--set monitoring.enabled=true --set env.KVD_HINT_MIB=2000000"
        sh(f"helm install kvd {CHART} {SECURED} {values} --wait --wait-for-jobs")
        with_functions("kvctl put cart apples")
        self.assertIn("hint_mib = 2000000 ", sh("podman exec kvd-kvd-0 kvd config show"))
        address = find_address(inspect("kvd-kvd-0"))
        self.assertIn("kvd_requests_total", sh(f"curl -fsS {address}:7401/metrics"))
        self.assertIn("CERTIFICATE_WANTED", sh(f"curl -ksS https://{address}:7400/metrics"))
        self.assertIn("KvdNodeDown", sh("kubectl get prometheusrule kvd -o yaml"))

        sh(f"""
            kubectl create secret generic local --from-literal BACKUP_LOCATION=/tmp/backups
            helm upgrade kvd {CHART} --reset-then-reuse-values --set backup.secret=local
            kubectl create job local --from cronjob/kvd-backup
            kubectl wait job local --for jsonpath=.status.failed=1 --timeout 2m
        """)
        logs = sh("podman logs $(podman ps -aq --filter name=kvd-local | head -n 1)")
        self.assertIn("deleted with the pod", logs)
        wait_for("No resources found", "kubectl get pod -l app=kvd-init")

    def test_helm_3_waits_for_a_new_cluster(self):
        sh(RESTRICT + f"{HELM_3} install kvd {CHART} {SECURED} --wait --timeout 4m")
        with_functions("kvctl put cart apples --w 3")

    def test_chart_runs_on_a_network_without_ipv4(self):
        sh("podman network rm pods && podman network create pods --subnet fd00:7::/64")
        for kind in ["PodMonitor", "PrometheusRule"]:
            define_monitoring_resource(kind)
        sh("kubectl wait crd --all --for condition=Established")
        values = "insecure=true,monitoring.enabled=true"
        sh(f"helm install kvd {CHART} --set {values} --wait --timeout 4m")
        with_functions("kvctl put cart apples --w 3")
        address = find_address(inspect("kvd-kvd-0"))
        self.assertIn("[fd00:7::", address)
        self.assertIn("kvd_requests_total", sh(f"curl -fsS {address}:7401/metrics"))
        sh(f": </dev/tcp/{address.strip('[]')}/6379")

    def test_manual_restores_a_backup_with_an_iam_role(self):
        settings = self.start_s3() | {"AWS_ENDPOINT_URL_STS": start_sts(self)}
        del settings["AWS_ACCESS_KEY_ID"], settings["AWS_SECRET_ACCESS_KEY"]
        write_backup_settings(settings)
        sh(f"""{RESTRICT}
            kubectl create serviceaccount backups
            kubectl annotate serviceaccount backups {ROLE_ANNOTATION}=backup-role
            helm install kvd {CHART} {SECURED} --set backup.serviceAccountName=backups --wait
        """)
        with_functions("kvctl put cart apples\n" + section("Enable backups and monitoring"))
        with_functions("kvctl delete cart\n" + section("Restore with an IAM role"))
        self.assertEqual(with_functions("kvctl get cart"), "apples")
        self.assertNotIn("AWS_ROLE_ARN", sh("podman exec kvd-kvd-0 env"))

    def test_released_chart_is_upgraded_with_a_pause_after_each_pod(self):
        sh(RESTRICT + f"{HELM_3} install kvd {extract_released_chart()} {SECURED}")
        sh("kubectl wait pod -l app=kvd-init --for jsonpath=.status.phase=Succeeded --timeout 5m")
        with_functions("kvctl check --require healthy --wait && kvctl put cart apples")

        # With this flag, the values that the released chart lacks have no defaults.
        sh(f"{HELM_3} upgrade kvd {CHART} --reuse-values --wait --timeout 8m")
        self.assertEqual(with_functions("kvctl get cart --r 3"), "apples")
        self.assertEqual(list_init_objects(), [])
        pods = call("namespaces/kvd/pods?labelSelector=app%3Dkvd")["items"]
        created = [datetime.fromisoformat(pod["metadata"]["creationTimestamp"]) for pod in pods]
        pauses = [(later - earlier).total_seconds() for later, earlier in pairwise(created)]
        self.assertGreaterEqual(min(pauses), 30, pauses)

    def test_upgrade_creates_the_cluster_only_if_the_installation_did_not(self):
        upgrade = f"helm upgrade kvd {CHART} --reset-then-reuse-values --set allowAnonymous=true"
        sh(f"helm install kvd {extract_released_chart()} --set tlsSecret=absent")
        sh(f"{upgrade} --set tlsSecret=misspelled && {upgrade} --set tlsSecret=kvd-tls")
        sh("kubectl delete pod -l app=kvd")
        sh("kubectl wait job -l app=kvd-init --for condition=Complete --timeout 5m")
        with_functions("kvctl put cart apples")

        sh("kubectl delete pvc --all --wait=false && kubectl delete pod -l app=kvd")
        sh(f"{upgrade} --set image=kvd:next")
        wait_for("No resources found", "kubectl get job,pod -l app=kvd-init")
        for options in ["", "--dry-run=server"]:
            manifests = sh(f"helm template kvd {CHART} {SECURED} {options}")
            self.assertNotIn("cluster init", manifests)

    def test_plain_manifests_create_a_cluster_and_upgrade_it(self):
        sh(RESTRICT + f"cp {MANIFESTS}/kubernetes.yaml . && kubectl apply -f kubernetes.yaml")
        sh("kubectl rollout status statefulset kvd --timeout 5m")
        with_functions("kvctl put cart apples --w 3")

        sh("kubectl delete pod -l app=kvd-init")
        sh(f"sed -i 's/kvd:{VERSION}/kvd:next/' kubernetes.yaml")
        self.assertIn("statefulset.apps/kvd configured", sh(section("Use plain manifests")))
        self.assertEqual(list_init_objects(), [])

    def test_released_manifest_is_upgraded_and_then_adopted_by_helm(self):
        released = "e236d8dc:kvd/packaging/containers/kubernetes.yaml"
        sh(f"git -C {REPOSITORY} show {released} | kubectl apply -f -")
        sh("kubectl wait job kvd-init --for condition=Complete --timeout 5m")
        with_functions("kvctl --endpoint 127.0.0.1 put cart apples")

        sh(RESTRICT)
        manifests = f"cat {MANIFESTS}/kubernetes.yaml {MANIFESTS}/backup-cronjob.yaml"
        for tag in [VERSION, "next"]:
            output = sh(f"{manifests} | sed 's/kvd:{VERSION}/kvd:{tag}/' | kubectl apply -f -")
            self.assertNotIn("Warning", output)
        sh("kubectl rollout status statefulset kvd --timeout 8m")
        self.assertEqual(with_functions("kvctl get cart --r 3"), "apples")

        sh(f"helm install kvd {CHART} {SECURED} --take-ownership --force-conflicts")
        sh("kubectl delete pod -l app=kvd && kubectl rollout status statefulset kvd --timeout 8m")
        self.assertEqual(with_functions("kvctl get cart --r 3"), "apples")
        self.assertIn("access file", with_functions("kvctl certs list"))
