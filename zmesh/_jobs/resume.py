"""`python -m zmesh._jobs.resume NODE` starts the job manager of a node that has saved records. `zmesh up` runs it."""

import sys

from zmesh._api import functions as api
from zmesh._jobs.client import Jobs

if __name__ == "__main__":
    api.init(sys.argv[1])
    Jobs.resume()
