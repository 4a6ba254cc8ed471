"""Hosts differ in what they can mount, and in what they have themselves."""

import os
import sys
import sysconfig

import pytest

from tests.hosts.share.machines import FULL, HOME, NO_FUSE, NO_NAMESPACES, UID, Machines, failure, finish
from tests.until import HANGS_S, until

pytestmark = pytest.mark.slow

USE_ALL = """
    from zmesh.util import placement_group
    from zmesh.util.multiprocessing import Pool
    def work(n):
        time.sleep(0.1), read("main.py")
        return socket.gethostname()
    with Pool() as pool:
        hosts = {*pool.map(work, range(8))}
    task = zmesh.remote(scheduling_strategy="SPREAD")(work)
    spread = lambda: zmesh.get([task.remote(n) for n in range(8)])
    hosts |= {*spread(), *zmesh.get(call.remote(spread))}
    group = placement_group([{"CPU": 1}] * 2, strategy="SPREAD")
    for n in 0, 1:
        hosts.add(zmesh.get(call.options(placement_group=group, placement_group_bundle_index=n).remote(work, 0)))
    print(*sorted(hosts))
"""


def outcome(process):
    output, errors = process.communicate(timeout=2 * HANGS_S)
    return process.returncode, output.strip(), errors.splitlines()


def test_hosts_that_cannot_mount_take_part_and_use_a_directory_that_they_share():
    with Machines(NO_FUSE, FULL) as lab:
        assert outcome(lab.program(USE_ALL)) == (0, "host-1 host-2", [])
        report = lab.check(0, "zmesh doctor || true")
        assert all(text in report for text in ("host-1: cannot mount", "host-2: can mount"))
        for machine in 0, 1:
            lab.as_root(machine, f"mkdir /mnt/nfs; mount --bind {lab.config_home} /mnt/nfs; chown me /mnt/nfs")
        program = lab.project(USE_ALL + "    on(1, write, 'out', ''), read('out')")
        lab.check(0, f"cp {program}/main.py /mnt/nfs")
        status, hosts, errors = outcome(lab.start(0, "python main.py", "/mnt/nfs", ZMESH_SHARE="."))
        assert (status, hosts, errors) == (0, "host-1 host-2", [])


def test_without_namespaces_relative_paths_work():
    program = """
        import helper
        for host in 1, 2:
            assert on(host, lambda: (helper.X, read("../data/in"), read("link"))) == (1, "x", "x")
            on(host, write, "out", str(host))
            assert read("out") == str(host)
        error = error_on(1, os.path.exists, os.path.abspath("absent"))
        assert "only relative paths" in error and "outside its sandbox or chroot" in error
        import zmesh.data
        assert zmesh.get(zmesh.remote(memo="memo")(lambda: 1).remote()) == 1
        assert zmesh.data.read_text("../data/in").map(dict).take_all() == [{"text": "x"}]
        time.sleep(5)  # a host that is lost just after a write fails the program
        write("ready", ""), wait_for("go")
    """
    before = "echo X = 1 >helper.py; mkdir ../data; printf x >../data/in; ln -s ~/work/data/in link"
    with Machines(NO_NAMESPACES, NO_NAMESPACES) as lab:
        process = lab.program(program, before=before, share=".:../data")
        until(lambda: (process.directory / "ready").exists() or process.poll() is not None)
        assert "fuse.zmesh" in lab.check(1, "cat /proc/mounts"), outcome(process)
        place = lab.check(1, f"echo /tmp/zmesh-{UID}/@share-*").strip()
        assert lab.check(1, f"ls {place} {HOME}/.cache/zmesh 2>&1 | grep -c denied", user=UID + 1) == "2\n"
        lab.as_root(1, f"kill -9 {lab.agents(1)[0]} {lab.processes(2, 'node.start')[0]}")
        for host in 1, 2:
            until(lambda host=host: "fuse.zmesh" not in lab.check(host, "cat /proc/mounts"))
        (process.directory / "go").touch()
        status, _, errors = outcome(process)
        assert status == 0, errors
        assert not any("user namespaces" in line for line in errors), errors
        script = "echo x >in; zmesh map --share . 'cp {} out; hostname' ::: in 2>/dev/null; cat out"
        assert lab.check(0, script, lab.project()).split() == ["host-1", "x"]


def test_installed_packages_are_the_hosts_and_all_else_is_the_laptops():
    with Machines(FULL, FULL, start=False) as lab:
        directory = lab.project("""
            import helper
            def look():
                import marker
                child = subprocess.check_output([sys.executable, "-c", "import marker; print(marker.X)"])
                return helper.X, marker.X, int(child)
            zmesh.init(preload=["helper"])
            assert everywhere(lambda host: look()) == [(0, 0, 0), (0, 1, 1), (0, 2, 2)]
        """)
        for machine, venv in enumerate([f"{directory}/.venv", f"{directory}/.venv", f"{HOME}/venv"]):
            script = f"""
                python -m venv --without-pip {venv}; mkdir -p {directory}; echo X = {machine} >{directory}/helper.py
                cd {venv}/lib/*/site-packages; echo X = {machine} >marker.py
                echo 'import site; site.addsitedir("{sysconfig.get_path("purelib")}")' >outer.pth
                sed '1c#!{venv}/bin/python' {sys.prefix}/bin/zmesh >{venv}/bin/zmesh; chmod +x {venv}/bin/zmesh
            """
            lab.check(machine, script)
            if machine:
                lab.up(machine, PATH=f"{venv}/bin:/usr/bin:/bin")
        lab.check(0, ".venv/bin/python main.py", directory, ZMESH_SHARE="~/work")


def test_a_laptop_with_macos(lab):
    directory = lab.project("""
        assert not hasattr(os, "eventfd")
        def work(host):
            os.mkdir(f"{host}.new"), shutil.copy2(__file__, f"{host}.new"), os.rename(f"{host}.new", str(host))
            sqlite3.connect("db", timeout=100).executescript(f"create table t{host} (x)")
            return os.listdir(str(host))
        assert everywhere(work) == [["main.py"]] * 3
        from zmesh._system import exports
        with open("main.py", "rb") as file:
            assert exports.is_macos() and not exports.track_changes(file.fileno(), b"main.py")
        with open("lock", "w+") as file:
            fcntl.lockf(file, fcntl.LOCK_EX, 5, 10)
            lock = lambda start: fcntl.lockf(open("lock", "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB, 5, start)
            assert "BlockingIOError" in error_on(1, lock, 12) and on(1, lock, 15) is None
        import mmap
        for size in 9999, 2_000_000:
            write("mapped", "a" * size)
            with open("mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
                for letter in "bcd":
                    memory[:1] = letter.encode()
                    time.sleep(0.1)
                    assert on(1, read, "mapped")[0] == letter
    """)
    root = __file__.rpartition("/tests/")[0]
    lab.check(0, "python -m tests.portable.emulation python main.py", directory, ZMESH_SHARE=".", PYTHONPATH=root)


def test_the_mode_of_a_directory_does_not_reveal_its_hidden_files(lab):
    program = """
        def by_renaming():
            os.chmod("d", 0o300), os.rename("d", "moved")
            return read("moved/private")
        def by_listing():
            os.chmod("e", 0o600), time.sleep(1.1), os.listdir("e"), os.chmod("e", 0o700)
            return read("e/private")
        assert "could reveal hidden files" in error_on(1, by_renaming)
        assert ".zmeshignore lists it" in error_on(1, by_listing)
    """
    before = "mkdir d e; touch {d,e}/private; echo /d/private >.zmeshignore; echo private >e/.zmeshignore"
    finish(lab.program(program, before=before))


def test_hidden_files_and_links_that_leave(lab):
    program = """
        assert sorted(on(1, os.listdir)) == [".gitignore", ".zmeshignore", "main.py", "outside"]
        assert ".zmeshignore lists it" in error_on(1, read, ".env")
        assert "Add /etc to ZMESH_SHARE" in error_on(1, read, "outside/passwd")
        assert "Add /etc to ZMESH_SHARE" in error_on(1, glob.glob, "outside/*")
        cached = zmesh.remote(memo="memo")(lambda: os.path.exists("outside/passwd"))
        assert all("Add /etc" in error_on(0, zmesh.get, cached.remote()) for _ in range(2))
        os.symlink("/mnt/unplugged/data", "dangling")
        assert "Add /mnt/unplugged" in error_on(1, read, "dangling") and not on(1, os.path.exists, "dangling")
        with zmesh.Executor(1) as executor:
            assert "Add /etc to ZMESH_SHARE" in error_on(0, executor.submit(os.path.exists, "outside/passwd").result)
            assert executor.submit(os.path.exists, "main.py").result()
    """
    before = "touch .env; echo .env >.zmeshignore; echo '*' >.gitignore; ln -s /etc outside"
    assert "a call of a pool could not use a file" in failure(lab.program(program, before=before))


def test_a_link_that_leaves_can_be_listed_and_examined_but_not_resolved(lab):
    program = """
        def survey():
            names = [(sorted(folders), sorted(files)) for _, folders, files in os.walk(".")]
            return names, os.stat("data").st_mode, os.path.islink("data"), os.path.getsize("file")
        assert on(1, survey) == survey()
        accesses = [os.listdir, lambda link: os.path.exists(f"{link}/in"), lambda link: write(f"{link}/new", "")]
        for access in *accesses, lambda link: glob.glob(f"{os.path.realpath(link)}/*"):
            assert "leaves the shared" in error_on(1, access, "data")
        assert "leaves the shared" in error_on(1, read, "file")
    """
    before = "mkdir -p ~/.datasets; echo x >~/.datasets/in; ln -s ~/.datasets data; ln -s ~/.datasets/in file"
    finish(lab.program(program, before=before))


@pytest.mark.parametrize("kind", [FULL, NO_NAMESPACES])
def test_a_link_into_a_fenced_directory_can_be_read_but_its_target_cannot_be_used(kind):
    program = """
        assert on(1, os.readlink, "sub/data") == os.readlink("sub/data")
        assert "data -> /" in on(1, subprocess.getoutput, "ls -l sub")
        assert on(1, subprocess.call, "tar cf sub.tar sub".split()) == 0
        assert "ZMESH_SHARE" in error_on(1, glob.glob, "sub/data/*")
        assert "ZMESH_SHARE" in error_on(1, lambda: glob.glob(os.readlink("sub/data") + "/*"))
        assert "ZMESH_SHARE" in error_on(1, lambda: glob.glob(os.path.realpath("other/relative") + "/*"))
    """
    before = "mkdir -p ~/datasets sub other; touch ~/datasets/in; ln -s ~/datasets sub/data"
    with Machines(kind) as lab:
        finish(lab.program(program, before=f"{before}; ln -sr ~/datasets other/relative"))


def test_ssh_cuda_and_the_rest_of_a_rebuilt_directory_work_in_the_namespace():
    setup = f"""
        mount -t tmpfs -o mode=755 none /etc/ssh; mkdir /etc/ssh/conf.d /mnt/bin /mnt/unbindable
        echo 'Include conf.d/*.conf' >/etc/ssh/ssh_config; echo 'Include /mnt/policy' >/etc/ssh/conf.d/a.conf
        echo 'Port 2222' >/mnt/policy; mount -t tmpfs none /mnt/unbindable; mount --make-unbindable /mnt/unbindable
        printf '#!/bin/sh\\necho "$@" $(cat /proc/self/uid_map) >{HOME}/loaded' >/mnt/bin/nvidia-modprobe
        chmod -R a+rX /etc/ssh /mnt/policy; chmod 755 /mnt/bin /mnt/bin/nvidia-modprobe
    """
    program = """
        assert "port 2222" in on(1, subprocess.getoutput, "ssh -TG localhost").splitlines()
        assert on(1, os.listdir, "/mnt/data") == []
    """
    with Machines(FULL, start=False) as lab:
        lab.as_root(0, "mkdir -m755 /mnt/data"), lab.as_root(1, setup)
        lab.up(1, PATH=f"/mnt/bin:{sys.prefix}/bin:/usr/bin:/bin")
        finish(lab.program(program, share=".:/mnt/data"))
        if not os.path.exists("/dev/nvidia-uvm"):  # it was run outside the user namespace
            assert lab.path(1, f"{HOME}/loaded").read_text() == "-u -c=0 0 0 4294967295\n"


def test_doctor_reports_a_mount_that_has_failed():
    with Machines(NO_NAMESPACES, start=False) as lab:
        lab.check(1, f"setpriv --no-new-privs zmesh up --host {lab.address(1)} --num-cpus 1")
        (line,) = [line for line in lab.check(0, "zmesh doctor || true").splitlines() if " sharing " in line]
        assert "cannot mount" in line
        assert "sysctl" not in line


def test_work_that_waits_for_an_offline_laptop_lends_its_cpus():
    program = """
        def work(name):
            write(f"/tmp/{name}", ""), wait_for("/tmp/offline"), write(name, "")
        @zmesh.remote(num_cpus=1)
        class Actor:
            def work(self):
                work("actor")
        actor = Actor.remote()
        zmesh.get([zmesh.remote(work).remote("task"), actor.work.remote()])
    """
    with Machines(FULL) as lab:
        process = lab.program(program)
        until(lambda: lab.path(1, "/tmp/task").exists() and lab.path(1, "/tmp/actor").exists())
        lab.link_down(0), lab.path(1, "/tmp/offline").touch()
        lab.check(1, "python -c 'import zmesh; zmesh.get(zmesh.remote(num_cpus=2)(lambda: 0).remote())' 2>&1")
        lab.link_up(0)
        assert outcome(process)[0] == 0
