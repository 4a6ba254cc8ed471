"""`python -m zmesh._jobs.resume NODE` starts the job manager of a node that has saved records. `zmesh up` runs it.

It prints the IDs of the jobs that may start again, one on each line.
"""

import sys

from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._jobs.client import Jobs
from zmesh._jobs.record_files import RecordFiles
from zmesh._replication.record import PENDING

if __name__ == "__main__":
    api.init(sys.argv[1])
    live_nodes = cluster.python_versions()
    for record in RecordFiles(internal.node_info().run_dir).load():
        may_start = not (record.is_finished or record.stop) and (record.order.restarts or record.state == PENDING)
        if may_start and record.node not in live_nodes:
            print(record.job_id)
    Jobs.resume()
