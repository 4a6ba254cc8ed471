"""A typed Serve program. It is type-checked and never run; each `type: ignore` marks a mistake that must be caught."""

from typing import assert_type

from zmesh import serve
from zmesh.serve.handle import DeploymentHandle, DeploymentResponse, DeploymentResponseGenerator


class Model:
    @serve.batch(max_batch_size=8)
    async def predict(self, numbers: list[int]) -> list[float]:
        return [number / 2 for number in numbers]

    @serve.multiplexed(max_num_models_per_replica=2)
    async def load(self, model_id: str) -> bytes:
        return model_id.encode()

    async def __call__(self, number: int) -> float:
        assert_type(await self.load(serve.get_multiplexed_model_id()), bytes)
        self.predict.set_max_batch_size(4)
        return assert_type(await self.predict(number), float)


def main() -> None:
    model = serve.deployment(num_replicas="auto", idempotent=True)(Model)  # mypy ignores decorators of classes
    handle = assert_type(serve.run(model.options(num_replicas=2).bind()), DeploymentHandle)
    assert_type(handle.remote(1), DeploymentResponse)
    assert_type(handle.options(hedge=True).predict.remote(1), DeploymentResponse)
    assert_type(handle.options(stream=True).predict.remote(1), DeploymentResponseGenerator)

    model.options(replicas=2)  # type: ignore[call-arg]
    model.options(num_replicas="many")  # type: ignore[arg-type]
    handle.options(hedge="yes")  # type: ignore[call-overload]
    handle.remote(1).get()  # type: ignore[attr-defined]
    serve.run(3)  # type: ignore[arg-type]
