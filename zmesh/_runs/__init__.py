"""Settings, checkpoints, storage and results shared by `zmesh.tune`, `zmesh.train` and `zmesh.rl`."""
