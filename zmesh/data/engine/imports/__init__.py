"""Which heavy packages a process imports, and when: each takes tens of MB and tenths of a second."""
