"""Serve a language model at /v1/chat/completions, and talk to it with the `openai` client.

Shows: a pretrained model in a replica; server-sent events; generation that ends when the client disconnects.
Needs torch, transformers, fastapi, openai and the `serve` extra. The first run downloads the model, 270 MB.
To keep it running: zmesh serve run serve_chat:app
"""

import asyncio
import json
import time
import uuid
from collections.abc import AsyncIterator
from typing import Any

from fastapi import FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, Field

from zmesh import serve

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

api = FastAPI()


class Message(BaseModel):
    """One turn of a conversation."""

    role: str
    content: str


class ChatRequest(BaseModel, extra="forbid"):
    """The supported parameters. Others are rejected rather than ignored."""

    model: str
    messages: list[Message] = Field(min_length=1)
    max_tokens: int = Field(128, ge=1, le=2048)
    temperature: float = Field(0, ge=0)
    stream: bool = False


@serve.deployment(ray_actor_options={"num_cpus": 1}, max_ongoing_requests=4)  # torch uses one thread for each CPU
@serve.ingress(api)
class Chat:
    """Generates one token at a time, so that concurrent requests take turns."""

    def __init__(self) -> None:
        import transformers  # here, because the driver does not need it

        transformers.logging.disable_progress_bar()
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
        self.model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32").requires_grad_(False)

    async def generate(self, request: ChatRequest) -> AsyncIterator[tuple[str, str | None]]:
        """Yield (new text, finish reason). Only the last item has a reason."""
        messages = [message.model_dump() for message in request.messages]
        inputs = self.tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, return_tensors="pt", return_dict=True
        )["input_ids"]
        tokens, sent, cache, reason = [], "", None, None
        while reason is None:
            output = await asyncio.to_thread(self.model, inputs, past_key_values=cache, logits_to_keep=1)
            logits, cache = output.logits[:, -1], output.past_key_values
            if request.temperature:
                inputs = (logits / request.temperature).softmax(-1).multinomial(1)
            else:
                inputs = logits.argmax(-1, keepdim=True)
            tokens.append(inputs.item())
            if tokens[-1] == self.tokenizer.eos_token_id:
                reason = "stop"
            elif len(tokens) == request.max_tokens:
                reason = "length"
            text = self.tokenizer.decode(tokens, skip_special_tokens=True)
            if reason or not text.endswith("\N{REPLACEMENT CHARACTER}"):  # a character can span several tokens
                yield text[len(sent) :], reason
                sent = text

    @api.post("/v1/chat/completions")
    async def complete(self, request: ChatRequest) -> Any:
        """Respond with a whole completion, or with one event per token."""
        if request.model != MODEL:
            raise HTTPException(404, f"the only model is {MODEL}")
        header = {"id": f"chatcmpl-{uuid.uuid4().hex}", "created": int(time.time()), "model": MODEL}

        async def events() -> AsyncIterator[str]:
            role = {"role": "assistant"}
            async for text, reason in self.generate(request):
                choice = {"index": 0, "delta": role | {"content": text}, "finish_reason": reason}
                yield f"data: {json.dumps(header | {'object': 'chat.completion.chunk', 'choices': [choice]})}\n\n"
                role = {}
            yield "data: [DONE]\n\n"

        if request.stream:
            return StreamingResponse(events(), media_type="text/event-stream")
        pieces = [piece async for piece in self.generate(request)]
        message = {"role": "assistant", "content": "".join(text for text, _ in pieces)}
        choice = {"index": 0, "message": message, "finish_reason": pieces[-1][1]}
        return header | {"object": "chat.completion", "choices": [choice]}


app = Chat.bind()


def main() -> None:
    """Ask the same question with and without streaming."""
    from openai import OpenAI

    serve.start(http_options={"port": 0})
    serve.run(app)
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    with OpenAI(base_url=f"{serve.address()}/v1", api_key="unused") as client:
        for chunk in client.chat.completions.create(model=MODEL, messages=messages, max_tokens=16, stream=True):
            print(chunk.choices[0].delta.content, end="|", flush=True)
        print()
        print(client.chat.completions.create(model=MODEL, messages=messages, max_tokens=16).choices[0].message.content)
    serve.shutdown()


if __name__ == "__main__":
    main()
