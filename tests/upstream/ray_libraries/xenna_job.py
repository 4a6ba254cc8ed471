"""Cosmos-Xenna: a streaming pipeline of two stages. The serial path calls the stages in turn."""

from cosmos_xenna.pipelines import v1 as xenna
from job import PARALLEL, finish, size, start_ray


class Power(xenna.Stage):
    def __init__(self, exponent):
        self.exponent = exponent

    @property
    def required_resources(self):
        return xenna.Resources(cpus=0.5, gpus=0)

    def process_data(self, numbers):
        return [pow(number, self.exponent, 1009) for number in numbers]


numbers, stages = list(range(size(40, 4000))), [Power(2), Power(5)]
start_ray()
if PARALLEL:
    config = xenna.PipelineConfig(return_last_stage_outputs=True)
    numbers = xenna.run_pipeline(xenna.PipelineSpec(numbers, stages, config))
else:
    for stage in stages:
        numbers = stage.process_data(numbers)
finish(sorted(numbers))
