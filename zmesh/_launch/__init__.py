"""`zmesh launch`: sends the calls of an unchanged program's pools to the mesh. See docs/guides/launch.md.

The command puts site/sitecustomize.py on PYTHONPATH, which nodes and workers do not inherit. In each Python process,
patches.py then modifies the pool classes in place as they are imported, so that aliases, subclasses and
`isinstance` are unaffected.

A pool is still created as usual, with idle local workers that hold what a fork inherits. Its *route* (routes.py)
decides before each submission whether the calls go to a pool in the mesh instead. Once one stays local, all later ones
do. Workers in the mesh get the state of the local ones: forks.py copies the program's, and spawns.py has them import
the script. trials.py checks that they may repeat such imports, in a worker that cannot write. report.py prints the
outcome at exit.
"""

import os

SITE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "site")
