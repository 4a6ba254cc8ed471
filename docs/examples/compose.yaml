# A mesh in containers, which may be scaled at any time:
#
#   docker compose up --scale node=4
#   docker compose exec seed zmesh run -- python /program/main.py
#
# `me/zmesh` is the image of the project's Dockerfile, plus the packages of your tasks. Programs are in this directory.
# The seed creates the key of the mesh, and the others get it through a volume.
services:
  seed:
    image: me/zmesh
    command: zmesh up --foreground --host auto
    volumes: [key:/root/.config/zmesh, .:/program]
    stop_grace_period: 75s  # a node that leaves takes up to 62 s
    healthcheck:
      test: zmesh status
      interval: 2s
  node:
    image: me/zmesh
    command: zmesh up --foreground --host auto --join seed
    volumes: [key:/root/.config/zmesh, .:/program]
    stop_grace_period: 75s
    depends_on:
      seed: {condition: service_healthy}
volumes:
  key:
