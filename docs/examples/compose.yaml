# A mesh in containers, which may be scaled at any time:
#
#   docker compose up --scale node=4
#   docker compose exec seed zmesh run -- python /program/main.py
#
# `me/zmesh` is the image of the project's Dockerfile, plus the packages of your tasks. Programs are in this directory.
# The seed creates the key of the mesh, and the others get it through a volume.
x-live-files: &live-files  # lets a node mount the directories of programs on other machines
  devices: [/dev/fuse]
  cap_add: [SYS_ADMIN]
  security_opt: ["apparmor=unconfined"]
services:
  seed:
    <<: *live-files
    image: me/zmesh
    command: zmesh up --foreground --host auto
    volumes: [key:/root/.config/zmesh, .:/program]
    stop_grace_period: 75s  # a node that leaves takes up to 62 s
    healthcheck:
      test: zmesh status
      interval: 2s
  node:
    <<: *live-files
    image: me/zmesh
    command: zmesh up --foreground --host auto --join seed
    volumes: [key:/root/.config/zmesh, .:/program]
    stop_grace_period: 75s
    depends_on:
      seed: {condition: service_healthy}
volumes:
  key:
