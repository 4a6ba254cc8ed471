"""The copies of a program's directory in which tasks run, there and back. See docs/internals/files.md.

A file is selected and packed in `sending/`. `worker.py` puts it into a host's copy (`copies.py`), and `watching/` sees
what tasks and the program do with it. `driver.py` collects those reports, and `returning/` brings changes back.

Other packages import only the modules of their role, which that page lists, and nothing of the three folders.
"""
