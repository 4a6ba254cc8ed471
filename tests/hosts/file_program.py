"""Performs the steps of test_generated_files.py: on hosts, or with `--plain` in this process, without zmesh."""

import json
import os
import shutil
import sqlite3
import sys
import time


def perform(action, name, text):
    held = vars(sys).setdefault("held_files", [])  # it lasts as long as the process, also in a worker
    if action == "clean":
        shutil.rmtree(os.path.dirname(name), ignore_errors=True)
    elif action == "delete":
        if os.path.exists(name):
            os.remove(name)
    elif action == "rename":
        if os.path.exists(name):
            os.replace(name, name.replace(".", "_old."))
    else:
        os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
        if action in ("create", "append"):
            with open(name, "w" if action == "create" else "a") as file:
                file.write(f"{text}\n")
        elif action == "echo":
            os.system(f"echo {text} >> {name}")
        elif action != "mkdir":
            db = sqlite3.connect(name, isolation_level=None)
            db.executescript("pragma journal_mode=wal; pragma synchronous=off; create table if not exists rows(text)")
            db.execute("select * from rows" if action == "select" else f"insert into rows values ('{text}')").fetchall()
            if action == "hold":
                held.append((db, text))
            else:
                db.close()


if __name__ == "__main__":
    is_plain, functions, own = "--plain" in sys.argv, {}, []
    if not is_plain:
        import zmesh
        from zmesh._base import plural

        plural.NAMED_MAX = 100
    for host, resends, *step in json.loads(sys.argv[1]):
        if is_plain or not host:
            time.sleep(0 if is_plain else 0.05)  # the clocks of two hosts cannot order closer events
            perform(*step)
            own += sys.held_files[-1:] if step[0] == "hold" and not host else []
            time.sleep(0 if is_plain else 0.05)
            continue
        if resends or host not in functions:
            functions[host] = zmesh.remote(resources={f"h{host}": 0.01})(lambda step: perform(*step))
        zmesh.get(functions[host].remote(step))
    if not is_plain:
        zmesh.shutdown()
    for db, text in own:
        db.execute(f"insert into rows values ('{text}-late')")
        db.close()
