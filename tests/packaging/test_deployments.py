"""Runs the Compose file, and the manual's production setup on machines with systemd."""

import errno
import json
import socket
from pathlib import Path

from sandbox import ARTIFACTS, REPOSITORY, VERSION, SandboxTest, read_commands, run, sh, wait_for


class DeploymentTest(SandboxTest):
    def test_image_accepts_ipv4_and_ipv6_clients(self):
        sh("podman run -d --name node --network host kvd --insecure --advertise 127.0.0.1:7400")
        wait_for("ok", "curl -fsS 127.0.0.1:7400/healthz && echo ok")
        sh("""
            kvctl cluster init --name dual n1=127.0.0.1:7400 --yes
            kvctl check --require healthy --wait
            kvctl --endpoint [::1]:7400 keyspaces create carts --n 1
        """)
        audit = sh("podman exec node cat /data/audit.jsonl").splitlines()
        clients = {json.loads(line)["from"].rpartition(":")[0] for line in audit}
        self.assertEqual(clients, {"127.0.0.1", "[::1]"})

    def test_image_listens_on_ipv4_if_the_kernel_has_no_ipv6(self):
        # This is how a kernel that was booted with ipv6.disable=1 responds.
        rule = {"names": ["socket"], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.EAFNOSUPPORT}
        rule["args"] = [{"index": 0, "value": socket.AF_INET6, "op": "SCMP_CMP_EQ"}]
        profile = {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]}
        Path("seccomp.json").write_text(json.dumps(profile))
        sh("""
            podman run -d --name node --network host --security-opt seccomp=seccomp.json \\
                kvd --insecure --advertise 127.0.0.1:7400
        """)
        self.assertNotIn("cannot listen", wait_for("listen", "podman logs node"))
        wait_for("ok", "curl -fsS 127.0.0.1:7400/healthz && echo ok")

    def test_compose_cluster_is_backed_up_over_https(self):
        settings = self.start_s3()
        sh(f"podman tag kvd kvd:{VERSION}")
        self.start("podman system service --time 0 unix:///run/podman.sock")
        wait_for("OK", "curl -sS --unix-socket /run/podman.sock http://localhost/_ping")
        file = REPOSITORY / "kvd/packaging/containers/compose.yaml"
        compose = f"DOCKER_HOST=unix:///run/podman.sock docker-compose -f {file}"
        sh(f"{compose} up --detach --no-build")
        sh("kvctl check --require healthy --wait --timeout 2m && kvctl put cart apples")

        variables = " ".join(f"-e {name}={value}" for name, value in settings.items())
        client = f"{compose} run --rm --no-deps -T {variables} --entrypoint kvctl"
        location = settings["BACKUP_LOCATION"]
        # The image has the public CAs, which did not issue this server's certificate.
        rejected = sh(f"{client} init backup create {location}", check=False)
        self.assertIn("not issued by a trusted CA", rejected)
        bundle = sh("podman run --entrypoint cat kvd /etc/ssl/certs/ca-certificates.crt")
        self.assertGreater(bundle.count("BEGIN CERTIFICATE"), 100)
        client += f" -v {Path.cwd()}/certs/ca.pem:/etc/ssl/certs/test.pem:ro init"
        self.assertIn("backed up 1 key", sh(f"{client} backup create {location}"))

        sh(f"{compose} down --volumes && {compose} up --detach --no-build")
        sh("kvctl check --require healthy --wait --timeout 2m && ! kvctl get cart")
        sh(f"{client} backup restore {location} --yes")
        self.assertEqual(sh("kvctl get cart"), "apples")
        sh(f"{compose} down --volumes")

    def test_production_setup_works_with_packages_and_archives(self):
        def on(number, script):
            command = ["podman", "exec", "-w", "/artifacts", f"db{number}.example.net"]
            return run(*command, "bash", "-eo", "pipefail", "-c", script)

        sh("podman network create machines --subnet 10.7.0.0/24")
        addresses = "127.0.0.1 localhost\n"
        for number in [1, 2, 3, 4]:
            name, address = f"db{number}.example.net", f"10.7.0.1{number}"
            addresses += f"{address} {name}\n"
            # systemd needs SYS_ADMIN to isolate the service.
            sh(f"""
                podman run -d --name {name} --network machines --ip {address} --systemd always \\
                    --cap-add SYS_ADMIN -v {ARTIFACTS}:/artifacts:ro machine /lib/systemd/systemd
            """)
            wait_for("Active: active", f"podman exec {name} systemctl status basic.target")
        Path("hosts").write_text(addresses)
        run("mount", "--bind", "hosts", "/etc/hosts")
        self.addCleanup(run, "umount", "/etc/hosts")

        for number in [1, 2, 4]:
            on(number, *read_commands("install.md", "Install the Debian packages"))
        on(3, *read_commands("install.md", "Install an archive"))
        on(3, *read_commands("install.md", "Set up the service"))
        for number in [1, 3]:
            on(number, "man -w kvd && man -w kvtop && man -w kvctl-nodes-add")
            on(number, ". $(find /usr -path '*/completions/kvctl') && complete -p kvctl")

        ssh = 'ssh() { podman exec -i "$1" bash -c "$2"; }\n'
        checks = """
            kvctl --token-file app.token get greeting | grep -x hello
            kvctl --token-file backup.token put greeting denied || test $? = 10
            KVCTL_TOKEN_FILE= kvctl get greeting || test $? = 10
        """
        blocks = read_commands("create-cluster.md")
        hosts, issue, configure, create, back_up, check, add, renew, restore = blocks
        output = sh(ssh + hosts + issue + configure + create + back_up + check + checks)
        self.assertEqual(output.count("configuration is valid\n"), 3, output)
        self.assertNotRegex(output, "warning|WARN|FAIL")
        self.assertEqual(output.count("error["), 2, output)
        self.assertEqual(on(1, "find /var/lib/kvd -name '.*'"), "")
        on(1, "ls /var/lib/kvd-backup/*/manifest.json")

        later = ssh + create.splitlines(keepends=True)[0]
        sh(later + "nodes=db4.example.net\n" + issue + configure + add)
        sh(later + hosts + issue + renew)
        served = sh("openssl s_client -connect db1.example.net:7400", check=False)
        self.assertIn(Path("db1.example.net/cert.pem").read_text(), served)
        sh(later + "kvctl delete greeting\n" + restore)

        on(1, "echo BACKUP_LOCATION=/var/tmp/backups >> /etc/kvd/backup.env")
        on(1, "! systemctl start kvd-backup")
        journal = "podman exec db1.example.net journalctl -u kvd-backup"
        wait_for("cannot back up to a temporary directory", journal)

        # The manual's procedure for moving the data directory.
        page = (REPOSITORY / "docs/operations/install.md").read_text()
        drop_in = page.split("```ini\n")[1].split("```")[0]
        on(2, "systemctl stop kvd && mv /var/lib/kvd /srv/")
        on(2, "mkdir /etc/systemd/system/kvd.service.d")
        on(2, f"echo '{drop_in}' > /etc/systemd/system/kvd.service.d/override.conf")
        on(2, "systemctl daemon-reload && systemctl start kvd")
        client = "kvctl --endpoint db2.example.net --tls-ca ca.pem --token-file app.token"
        wait_for("hello", f"{client} get greeting --r 3")
