"""Print pip requirements that pin the dependencies in setup.cfg to their lower bounds."""

import configparser

# Not rl-torch: the lowest torch on PyPI is a build for CUDA of several gigabytes.
EXTRAS = ("data", "memo", "rl", "rl-show", "serve", "tune", "watch", "test", "test-s3", "libraries")
INDIRECT = (
    "sqlalchemy==2.0.*",  # for Optuna; it reads URLs differently from 2.1
    *("aiobotocore==2.12.1", "boto3==1.34.51"),  # for s3fs and moto; pip would search for minutes for a pair that fits
)

setup = configparser.ConfigParser()
setup.read("setup.cfg")
lists = [setup["options"]["install_requires"], *(setup["options.extras_require"][extra] for extra in EXTRAS)]
lines = [line for text in lists for line in text.splitlines() if line]
print(*sorted({line.replace(">=", "==") for line in lines}), *INDIRECT, sep="\n")
