"""Forwards task output to the user in whole lines, with back-pressure.

Workers write to pipes that their node reads. Output therefore survives its process, and that of C libraries and
subprocesses is displayed like that of `print`. Output and results take different routes, so a worker announces output
with Wrote, and `get` then requests it with Flush. Tasks that print nothing cause no request.

Progress bars share the terminal's last line, because the program's own output would corrupt a block with a line for
each bar. A partial line is displayed only when its writer flushes it, so a full pipe never breaks a line.
"""
