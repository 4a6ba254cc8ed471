"""`zmesh up --hosts --install`: gives other hosts the Python environment of this machine.

Each node has a directory on its host, `~/.local/share/zmesh/HOST/NODE`, so hosts that share a home directory never
touch each other's files. An environment is built there in a new directory, named after a digest of its packages, and
counts only once it has run a task. Then the link `current` is pointed at it and the node is restarted: one host at a
time, or all together if the version of zmesh changes. If the new node does not start, the link and the old node are
restored. Each step runs on the host under a lock, and finishes by itself if the connection breaks. Nothing outside that
directory is changed, except for uv's own cache and its Python installations.

On this machine, `packages.py` lists what to install, `wheels.py` packs what no index has, `indexes.py` reads the index
settings, and `rollout.py` and `together.py` direct the hosts. On a host, `fetch_uv.py` and `build.py` run first, and
then `switch.py` or `version_change.py`, which both use `nodes.py`.
"""
