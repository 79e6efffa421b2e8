# A three-node ratoon cluster on one machine. README.md explains how to create secrets/bootstrap,
# and what has been tested.
name: ratoon

x-node: &node
  image: ratoon:0.5.0
  command: [start]
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # 25% more than RATOON_MEMORY_BYTES_MAX.
  mem_limit: 1280m
  secrets: [bootstrap]

x-settings: &settings
  # List every node: if all listed nodes are empty, they bootstrap a new cluster.
  RATOON_BOOTSTRAP_PEERS: ratoon-0:7402,ratoon-1:7402,ratoon-2:7402
  RATOON_BOOTSTRAP_SECRET_FILE: /run/secrets/bootstrap
  RATOON_LISTEN_HTTP: 0.0.0.0:7403
  RATOON_MEMORY_BYTES_MAX: 1GiB

services:
  ratoon-0:
    <<: *node
    environment:
      <<: *settings
      RATOON_ADVERTISE_RAFT: ratoon-0:7400
      RATOON_ADVERTISE_BULK: ratoon-0:7401
      RATOON_ADVERTISE_API: ratoon-0:7402
    ports: ["127.0.0.1:7402:7402"]
    volumes: ["data-0:/var/lib/ratoon"]
  ratoon-1:
    <<: *node
    environment:
      <<: *settings
      RATOON_ADVERTISE_RAFT: ratoon-1:7400
      RATOON_ADVERTISE_BULK: ratoon-1:7401
      RATOON_ADVERTISE_API: ratoon-1:7402
    ports: ["127.0.0.1:7412:7402"]
    volumes: ["data-1:/var/lib/ratoon"]
  ratoon-2:
    <<: *node
    environment:
      <<: *settings
      RATOON_ADVERTISE_RAFT: ratoon-2:7400
      RATOON_ADVERTISE_BULK: ratoon-2:7401
      RATOON_ADVERTISE_API: ratoon-2:7402
    ports: ["127.0.0.1:7422:7402"]
    volumes: ["data-2:/var/lib/ratoon"]

volumes:
  data-0:
  data-1:
  data-2:

secrets:
  bootstrap:
    file: secrets/bootstrap
