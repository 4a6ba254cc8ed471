"""Keras integration: `model.fit(..., callbacks=[ReportCheckpointCallback()])` reports each epoch from all ranks."""

from zmesh.train.context import report_with_file
from zmesh.tune.integration import keras


class ReportCheckpointCallback(keras.ReportCheckpointCallback):
    """Reports Keras metrics from every rank and saves the model of rank 0 as a checkpoint.

    It takes the same arguments as `zmesh.tune.integration.keras.ReportCheckpointCallback`.
    """

    _report = staticmethod(report_with_file)
