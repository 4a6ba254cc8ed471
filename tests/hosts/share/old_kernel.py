"""Runs the generated tests on Debian's own kernel, under qemu, since FUSE behaves differently before Linux 6.16.

`python -m tests.hosts.share.old_kernel [HAZARD ...]` needs root, apt's package lists and qemu-system-x86. The guest has
no network device, and sees this machine's /usr, /etc, Python and checkout, read-only.
"""

import lzma
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
MODULES = "virtio_pci virtio_blk virtio_rng 9pnet_virtio 9p crc32c_generic ext4 fuse veth bridge sch_tbf".split()  # noqa: SIM905
PASSED = "all have passed"
RUN_S = 3600


def unpack(package, top):
    subprocess.run(["apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", package], cwd=top, check=True)
    (archive,) = top.glob("*.deb")
    subprocess.run(["dpkg-deb", "-x", archive, top / package], check=True)
    archive.unlink()
    return top / package


def modules_in(kernel):
    """Return the contents of MODULES and of those that they need, in the order in which to load them."""
    paths = {path.name.partition(".")[0].replace("-", "_"): path for path in kernel.rglob("*.ko*")}
    ordered = {}

    def add(name):
        if name in paths and name not in ordered:  # others are built in
            code = paths[name].read_bytes()
            code = lzma.decompress(code) if paths[name].suffix == ".xz" else code
            for needed in re.search(rb"\0depends=([^\0]*)", code)[1].decode().split(","):
                add(needed.replace("-", "_"))
            ordered[name] = code

    for name in MODULES:
        add(name)
    return ordered


def init_script(modules, visible, command):
    lines = ["#!/busybox sh", "set -e; /busybox mkdir /bin /new; /busybox --install -s /bin"]
    lines += [f"insmod /{name}.ko" for name in modules]
    lines += [
        "mount -t tmpfs -o mode=755 none /new; cd /new; mkdir dev proc sys tmp run home mnt root; mkdir -p var/tmp"
    ]
    lines += ["mount -t devtmpfs none dev; mount -t proc none proc; mount -t sysfs none sys; mkdir dev/shm"]
    lines += ["mount -t ext4 dev/vda tmp; chmod 1777 tmp; ln -s /proc/self/fd dev/fd; ln -s /run var/run"]
    lines += [f"ln -s usr/{name} {name}" for name in ("bin", "sbin", "lib", "lib64")]
    for tag, path in enumerate(map(shlex.quote, visible)):
        lines += [f"mkdir -p .{path}; mount -t 9p -o ro,trans=virtio,cache=loose,msize=262144 tag{tag} .{path}"]
    script = f"ulimit -n 65536; export PATH=/usr/sbin:/usr/bin; cd {shlex.quote(str(ROOT))}; {shlex.join(command)}"
    return "\n".join([*lines, f"exec switch_root /new /bin/sh -c {shlex.quote(script)}\n"])


def boot(command, top):
    """Run a command in the guest, and yield the lines of its console. The kernel stops when the command ends."""
    needs = subprocess.check_output(["apt-cache", "depends", "linux-image-amd64"], text=True)
    kernel = unpack(re.search(r"Depends: (linux-image\S+)", needs)[1], top)
    paths = {"/usr", "/etc", sys.prefix, sys.base_prefix, str(ROOT)}
    visible = sorted(path for path in paths if not any(path.startswith(f"{other}/") for other in paths))
    (initrd := top / "initrd").mkdir()
    next(unpack("busybox-static", top).glob("**/bin/busybox")).rename(initrd / "busybox")
    for name, code in (modules := modules_in(kernel)).items():
        (initrd / f"{name}.ko").write_bytes(code)
    (initrd / "init").write_text(init_script(modules, visible, command))
    build = "chmod +x init; ls | ./busybox cpio -o -H newc >../cpio; truncate -s 8G ../disk; /sbin/mkfs.ext4 -q ../disk"
    subprocess.run(["sh", "-ec", build], cwd=initrd, check=True)
    qemu = ["timeout", str(RUN_S), "qemu-system-x86_64", "-nodefaults", "-nographic", "-no-reboot", "-serial", "stdio"]
    qemu += ["-m", "3G", "-cpu", "Westmere", "-device", "virtio-rng-pci", "-drive", "file=disk,format=raw,if=virtio"]
    qemu += ["-icount", "shift=0"]  # the guest's clock counts instructions, so emulation causes no timeouts
    qemu += ["-kernel", next(kernel.glob("boot/vmlinuz-*")), "-initrd", "cpio"]
    qemu += ["-append", "console=ttyS0 quiet panic=-1 mitigations=off"]
    for tag, path in enumerate(visible):
        qemu += ["-virtfs", f"local,path={path},mount_tag=tag{tag},readonly=on,security_model=none,multidevs=remap"]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
    with subprocess.Popen(qemu, cwd=top, text=True, errors="replace", **pipes) as guest:
        yield from guest.stdout


def run_tests(hazards):
    os.environ["ZMESH_SEEDS"] = "1"
    from tests.hosts.share import test_generated as generated
    from tests.hosts.share.machines import FULL, Machines

    with Machines(FULL, FULL, rate=generated.SLOW_RATE) as lab:
        for hazard in hazards or generated.HAZARDS:
            generated.run_hazard(lab, hazard)
            print(hazard, "has passed", flush=True)
        if not hazards:
            for machine in range(3):
                lab.throttle(machine, None)
            generated.test_operations_have_their_local_outcomes(lab)
    print(PASSED, "on", os.uname().release, flush=True)


def main():
    if sys.argv[1:2] == ["--inside"]:
        return run_tests(sys.argv[2:])
    has_passed = False
    with tempfile.TemporaryDirectory(prefix="zmesh-guest-") as top:
        for line in boot([sys.executable, "-B", "-m", __spec__.name, "--inside", *sys.argv[1:]], Path(top)):
            print(line, end="", flush=True)
            has_passed = has_passed or line.startswith(PASSED)
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main())
