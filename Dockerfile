# The image that docs/examples/compose.yaml and kubernetes.yaml call me/zmesh. It has not been built by the project's tests.
#
#   docker build -t me/zmesh --build-arg EXTRAS=data,serve .
#
# Add the packages of your tasks in an image that starts FROM this one. Programs need the same minor version of Python.
ARG PYTHON=3.14
FROM python:${PYTHON}-slim

# curl is for `zmesh up --leave-when`.
RUN apt-get update && apt-get install -y --no-install-recommends curl && rm -rf /var/lib/apt/lists/*

ARG EXTRAS=watch
WORKDIR /src
COPY pyproject.toml setup.cfg README.md LICENSE ./
COPY docs/zmesh.1 docs/zmesh.1
COPY zmesh zmesh
COPY cli cli
RUN pip install --no-cache-dir ".${EXTRAS:+[$EXTRAS]}"

WORKDIR /root
EXPOSE 27700-27702
CMD ["zmesh", "up", "--foreground", "--host", "auto"]
