"""Serve a trained policy, and balance poles by asking it over HTTP.

Shows: a checkpoint of `zmesh.rl` behind `zmesh.serve`; `@serve.batch`, which answers several clients together. Needs
the `rl` and `serve` extras, and `rl-show` for `--film`.
"""

import argparse
import http.client
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

import gymnasium
import numpy as np

from zmesh import rl, serve

CLIENTS = 4
EVERY = 4  # steps there is a frame


@serve.deployment(num_replicas=2)
class Policy:
    """Says what to do."""

    def __init__(self, module: Any) -> None:
        self.module = module

    @serve.batch(max_batch_size=32)
    def act(self, observations: list[list[float]]) -> list[int]:
        """Answer the observations that came while the last batch ran."""
        found = self.module.forward_inference({"obs": np.array(observations, np.float32)})
        actions: list[int] = found["actions"].tolist()
        return actions

    async def __call__(self, request: Any) -> Any:
        """Answer a request with an observation."""
        return await self.act(await request.json())


def play(seed: int) -> list[Any]:
    """Play an episode, and ask over HTTP for each action. Returns what was seen."""
    place = urlsplit(serve.address())
    connection = http.client.HTTPConnection(str(place.hostname), place.port)
    env = gymnasium.make("CartPole-v1")
    observation, _ = env.reset(seed=seed)
    seen, is_over = [observation], False
    while not is_over:
        connection.request("POST", "/", json.dumps(observation.tolist()))
        observation, _, has_fallen, is_cut, _ = env.step(json.loads(connection.getresponse().read()))
        seen.append(observation)
        is_over = has_fallen or is_cut
    connection.close()
    return seen


def save(episodes: list[list[Any]], path: str) -> None:
    """Write a GIF of all episodes side by side. Of one that ends early the last frame stays."""
    from PIL import Image

    env: Any = gymnasium.make("CartPole-v1", render_mode="rgb_array")
    env.reset()
    frames = []
    for at in range(0, max(map(len, episodes)), EVERY):
        poles = []
        for seen in episodes:
            env.unwrapped.state = seen[min(at, len(seen) - 1)]
            poles.append(env.render()[100:330])
        frames.append(Image.fromarray(np.hstack(poles)).reduce(3).quantize(16))
    frames[0].save(path, save_all=True, append_images=frames[1:], duration=80, loop=0)


def main() -> None:
    """Train, serve and play."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--checkpoint", help="of a policy for CartPole (default: train one)")
    parser.add_argument("--film", help="a file for a GIF of the poles")
    given = parser.parse_args()
    checkpoint = given.checkpoint or rl.train("CartPole-v1", seed=0).save_to_path()
    module = rl.Algorithm.from_checkpoint(checkpoint).get_module()  # here, because other hosts may lack the checkpoint

    serve.start(http_options={"port": 0})
    serve.run(Policy.bind(module))
    with ThreadPoolExecutor(CLIENTS) as clients:
        episodes = list(clients.map(play, range(CLIENTS)))
    print(f"{CLIENTS} clients balanced their poles for {', '.join(str(len(one) - 1) for one in episodes)} steps")
    if given.film:
        save(episodes, given.film)
    serve.shutdown()


if __name__ == "__main__":
    main()
