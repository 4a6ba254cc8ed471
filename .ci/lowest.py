"""Print pip requirements that pin the dependencies in setup.cfg to their lower bounds."""

import configparser

# Not rl-torch: the lowest torch on PyPI is a build for CUDA of several gigabytes.
EXTRAS = ("data", "memo", "rl", "rl-show", "serve", "tune", "watch")
OTHERS = ("fastapi", "dask[array,dataframe]")  # of the extra `libraries`: zmesh uses their private names
INDIRECT = ("sqlalchemy==2.0.*",)  # for Optuna; it reads URLs differently from 2.1

setup = configparser.ConfigParser()
setup.read("setup.cfg")
extras = setup["options.extras_require"]
lines = [line for text in (setup["options"]["install_requires"], *map(extras.get, EXTRAS)) for line in text.split()]
lines += [line for line in extras["libraries"].split() if line.partition(">=")[0] in OTHERS]
print(*sorted({line.replace(">=", "==") for line in lines}), *INDIRECT, sep="\n")
