#!/usr/bin/python3
"""A stand-in for `systemctl --user`, which runs the unit zmesh.service once and never restarts it by itself."""

import configparser
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

PID = Path.home() / "unit.pid"


def main_pid():
    try:
        return int(PID.read_text()) if Path(f"/proc/{PID.read_text()}/cmdline").read_bytes() else 0
    except OSError:
        return 0


def start():
    unit = configparser.ConfigParser(interpolation=None)
    text = (Path.home() / ".config/systemd/user/zmesh.service").read_text()
    unit.read_string(text.replace("%h", str(Path.home())).replace("%H", os.uname().nodename))
    variables = dict([unit["Service"]["Environment"].split("=")], HOME=str(Path.home()))
    with open(Path.home() / "unit.log", "a") as log:
        command = unit["Service"]["ExecStart"].split()
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        PID.write_text(str(subprocess.Popen(command, env=variables, start_new_session=True, **streams).pid))


if __name__ == "__main__":
    verb = sys.argv[2]
    if verb == "show":
        print(main_pid())
    elif verb == "is-active":
        print("active" if main_pid() else "activating")
    else:
        if pid := main_pid():
            os.kill(pid, signal.SIGTERM)
        while main_pid():
            time.sleep(0.05)
        if verb != "stop":
            start()
