"""Print pip constraints that pin the core dependencies and the users' extras to their lower bounds."""

import configparser

# Not rl-torch: the lowest torch on PyPI is a build for CUDA of several gigabytes.
EXTRAS = ("data", "memo", "rl", "rl-show", "serve", "tune", "watch")

setup = configparser.ConfigParser()
setup.read("setup.cfg")
lists = [setup["options"]["install_requires"], *(setup["options.extras_require"][extra] for extra in EXTRAS)]
print(*sorted({line.replace(">=", "==") for text in lists for line in text.split()}), sep="\n")
