"""`zmesh.map`, and the substitutes for `multiprocessing` and `ProcessPoolExecutor`.

An `Executor`, on which `Pool`, `Process` and joblib's backend are built, hands its calls to an engine (engine.py). That
carries out the decisions of _core/pools/ with one of two kinds of workers: processes that are forked from the program
(forked/), or actors in the mesh (actors/). A pool with forked workers imports neither the session nor the network.
"""
