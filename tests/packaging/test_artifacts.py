"""Installs each release artifact outside the repository, and uses it."""

import re
from functools import partial
from pathlib import Path

from sandbox import (
    ARTIFACTS,
    REPOSITORY,
    VERSION,
    SandboxTest,
    eventually,
    run,
    sh,
    wait_for,
)

# With 64 KiB pages, QEMU 7.2 treats the end of the loader's last page as unmapped, and glibc puts
# the main thread's TLS there. The tunable makes the TLS too large for that page.
EMULATOR = (
    "qemu-aarch64 -L /usr/aarch64-linux-gnu -p 65536"
    " -E GLIBC_TUNABLES=glibc.rtld.optional_static_tls=131072"
)


# The README shows the output of one run. Like tests/src/readme.rs, this masks what varies.
VARYING_TEXT = re.compile(
    r"\b[0-9a-f]{8}\b"  # IDs
    r"|\b\d+m?s\b"  # times
    r"|\S+@\S+"  # users
    r"|\d+/\d+ B$"  # sizes
    r"|\d+\.\d%.*"  # the measurements in a table of nodes
)


def mask_varying_text(output):
    lines = (VARYING_TEXT.sub("*", line.rstrip()) for line in output.splitlines())
    return "\n".join(" ".join(line.split()) for line in lines)


class ArtifactTest(SandboxTest):
    def test_checksums_cover_every_artifact(self):
        verified = sh("sha256sum --check SHA256SUMS", cwd=ARTIFACTS).count(": OK")
        self.assertEqual((verified, len(list(ARTIFACTS.iterdir()))), (8, 9))

    def test_readme_example_runs_in_a_minimal_root(self):
        archive = self.unpack("x86_64")
        sh(f"podman run -d --name root -v {archive}:/usr/local minimal kvd dev --nodes 3")
        wait_for(" is up", "podman logs root")

        def shell(command):
            # Podman forwards the two streams separately, which can reorder their lines.
            command = "exec 2>&1; export LANG=C.UTF-8; " + command.replace("curl ", "curl -sS ")
            output = run("podman", "exec", "root", "bash", "-c", command, check=False)
            return mask_varying_text(output)

        self.assertEqual(shell("type -P cargo rustc cc"), "")
        readme = (REPOSITORY / "README.md").read_text()
        console = "".join(re.findall(r"^```console\n(.*?)^```", readme, re.M | re.S))
        steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", console, re.M)
        self.assertGreater(len(steps), 5)
        for command, expected in steps:
            expected = mask_varying_text(expected)
            if command == "kvctl status":
                # Failure detection and recovery take time.
                output = eventually(expected, partial(shell, command), seconds=30)
            else:
                output = shell(command)
            self.assertEqual(output, expected)

    def test_programs_run_with_glibc_2_17(self):
        sh(f"""
            cp -a {REPOSITORY}/target/glibc/*/sysroot root
            cp -r {self.unpack("x86_64")}/bin root/programs
            mkdir root/proc root/dev
            cp -a /dev/null /dev/random /dev/urandom root/dev
        """)
        self.start("unshare --mount-proc=root/proc chroot root /programs/kvd dev")
        wait_for("all 3 nodes up", "chroot root /programs/kvtop --once")
        output = sh("chroot root /programs/kvctl put k old; chroot root /programs/kvctl get k")
        self.assertEqual(output, "old")

    def test_emulated_arm_node_joins_and_opens_x86_data(self):
        arm = f"{EMULATOR} {self.unpack('aarch64')}/bin"

        def start_node(number, kvd):
            node = self.start(f"{kvd} --data-dir n{number} --listen 127.0.0.1:740{number}")
            wait_for("ok", f"curl -fsS 127.0.0.1:740{number}/healthz && echo ok")
            return node

        x86_node = start_node(0, "kvd")
        sh("""
            kvctl cluster init --name mixed n0=127.0.0.1:7400 --yes
            kvctl check --require healthy --wait
            seq 2000 | sed 's/.*/{"key": "k&", "value": "v&"}/' | kvctl load -
            head -c 300000 /dev/urandom | kvctl put large
        """)
        expected = sh("kvctl dump -q --hash | sort")
        self.assertEqual(expected.count("\n"), 2001)

        # The Arm node receives a copy of all data, and the x86-64 node then leaves.
        arm_node = start_node(1, f"{arm}/kvd")
        both = "--endpoint 127.0.0.1:7400,127.0.0.1:7401"
        sh(f"kvctl {both} nodes replace n0 --with n1=127.0.0.1:7401 --yes")
        x86_node.wait(60)
        self.assertEqual(
            sh(f"{arm}/kvctl --endpoint 127.0.0.1:7401 dump -q --hash | sort"), expected
        )

        # Each architecture recovers the directory after a crash of the other.
        for kvd in ["kvd", f"{arm}/kvd"]:
            sh("kvctl --endpoint 127.0.0.1:7401 incr restarts")
            expected = sh("kvctl --endpoint 127.0.0.1:7401 dump -q --hash | sort")
            arm_node.kill()
            arm_node.wait()
            arm_node = start_node(1, kvd)
            wait_for("OK", f"{arm}/kvtop --endpoint 127.0.0.1:7401 --once")
            self.assertEqual(sh("kvctl --endpoint 127.0.0.1:7401 dump -q --hash | sort"), expected)

    def test_arm_packages_install_the_programs_of_the_archive(self):
        mounts = f"-v {ARTIFACTS}:/artifacts:ro -v {self.unpack('aarch64')}:/archive:ro"
        sh(f"""
            podman run {mounts} machine bash -ec 'apt install -y /artifacts/*_arm64.deb
                for name in kvd kvctl kvtop; do cmp /usr/bin/$name /archive/bin/$name; done'
        """)

    def test_wheel_works_in_a_new_environment(self):
        self.start("kvd dev")
        wait_for("all 3 nodes up", "kvtop --once")
        sh(f"python3 -m venv env && env/bin/pip install {ARTIFACTS}/kvd-{VERSION}-*.whl")
        program = "import kvd; kvd.Client('127.0.0.1:7400').put('from', 'wheel')"
        self.assertEqual(sh(f'env/bin/python -c "{program}" && kvctl get from'), "wheel")

    def test_export_does_not_merge_names_that_differ_in_case(self):
        self.start("kvd dev")
        wait_for("all 3 nodes up", "kvtop --once")
        sh("for key in cart Cart dir/a DIR/b plain; do kvctl put $key $key; done")
        sh("truncate -s 16M disk && mkfs.exfat disk && mkdir tree")
        device = sh("losetup --find --show disk").strip()
        self.addCleanup(run, "losetup", "--detach", device)
        run("mount.exfat-fuse", device, "tree")
        self.addCleanup(run, "umount", "tree")
        for _ in range(2):
            output = sh("kvctl dump --tree tree || echo exit $?")
            self.assertEqual((output.count("collides"), output[-8:]), (2, "exit 12\n"))
            files = [path for path in Path("tree").rglob("*") if path.is_file()]
            self.assertEqual([f"tree/{path.read_text()}" for path in files], list(map(str, files)))
            self.assertEqual(len(files), 3)
        self.assertIn("collides", sh("! kvctl get cart Cart --out-dir tree/get"))
