"""Configures logging in a replica, so that each line names its replica and its request."""

import json
import logging
import os

from zmesh.serve.config import LoggingConfig
from zmesh.serve.context import ReplicaContext, request

LOGGERS = ("ray.serve", "zmesh.serve")  # Ray programs use the first


def start_log(config: LoggingConfig, replica: ReplicaContext) -> None:
    """Configure the Serve loggers of this process."""
    name = f"{replica.app_name}_{replica.replica_tag.replace('#', '_')}"
    if config.logs_dir is None:
        handler: logging.Handler = logging.StreamHandler()
    else:
        os.makedirs(config.logs_dir, exist_ok=True)
        handler = logging.FileHandler(os.path.join(config.logs_dir, f"replica_{name}.log"))
    handler.setFormatter((_JsonFormatter if config.encoding == "JSON" else _TextFormatter)(config, replica, name))
    for logger in map(logging.getLogger, LOGGERS):
        logger.setLevel(config.log_level)
        logger.handlers, logger.propagate = [handler], False


class _TextFormatter(logging.Formatter):
    def __init__(self, config: LoggingConfig, replica: ReplicaContext, name: str) -> None:
        extra = "".join(f" %({attribute})s" for attribute in config.additional_log_standard_attrs)
        super().__init__(f"%(levelname)s %(asctime)s {name} %(request_id)s{extra} -- %(message)s")

    def format(self, record: logging.LogRecord) -> str:
        record.request_id = request.get().request_id
        return super().format(record)


class _JsonFormatter(logging.Formatter):
    def __init__(self, config: LoggingConfig, replica: ReplicaContext, name: str) -> None:
        super().__init__()
        self._attributes = ("levelname", "filename", "lineno", *config.additional_log_standard_attrs)
        self._static_fields = {
            "application": replica.app_name,
            "deployment": replica.deployment,
            "replica": replica.replica_tag,
        }

    def format(self, record: logging.LogRecord) -> str:
        fields = {name: getattr(record, name) for name in self._attributes}
        fields |= self._static_fields | {"request_id": request.get().request_id}
        fields |= {"asctime": self.formatTime(record), "message": record.getMessage()}
        if record.exc_info:
            fields["exc_text"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str)
