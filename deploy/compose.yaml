# All of GAIA on one machine. SITE and three secrets come from deploy/.env; see docs/deploying.md.
name: gaia

x-environment: &environment
  SECRET_KEY: ${SECRET_KEY:?}
  CLUSTER_SECRET: ${CLUSTER_SECRET:?}
  DATABASE_URL: postgresql://gaia:${POSTGRES_PASSWORD:?}@postgres:5432/gaia
  REDIS_URL: redis://redis:6379/0
  ALLOWED_HOSTS: ${SITE:?}
  HTTPS_ONLY: "true"
  STAFF_SECOND_FACTOR: "true"
  TRUSTED_PROXIES: 10.0.0.0/8,172.16.0.0/12,192.168.0.0/16 # the ranges that Docker allocates networks from
  CLUSTER_ENABLED: "true"
  CLUSTER_DISCOVERY_NODES: node-1=node-1:7400,node-2=node-2:7400,node-3=node-3:7400
  CLUSTER_NODE_URLS: http://node-1:7500,http://node-2:7500,http://node-3:7500

x-service: &service
  restart: unless-stopped
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}} # caps the log; Podman lacks the `local` driver

x-gaia: &gaia
  <<: *service
  image: gaia
  pull_policy: never
  environment: *environment
  depends_on:
    migrate: {condition: service_completed_successfully}
  init: true
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *gaia
  command: [raft_node]
  networks:
    default: {aliases: [node]} # Prometheus discovers all nodes through this name

services:
  migrate:
    <<: *gaia
    build: {context: .., dockerfile: deploy/Dockerfile}
    command: [prepare]
    restart: "no"
    healthcheck: {disable: true}
    depends_on:
      postgres: {condition: service_healthy}

  web:
    <<: *gaia
    command: [web]
    deploy: {replicas: 2}

  worker:
    <<: *gaia
    command: [usability_worker]
    deploy: {replicas: 2}

  node-1:
    <<: *node
    environment: {<<: *environment, CLUSTER_NODE_ID: node-1, CLUSTER_ADVERTISE_ADDR: "node-1:7400"}
    volumes: ["node-1:/data"]
  node-2:
    <<: *node
    environment: {<<: *environment, CLUSTER_NODE_ID: node-2, CLUSTER_ADVERTISE_ADDR: "node-2:7400"}
    volumes: ["node-2:/data"]
  node-3:
    <<: *node
    environment: {<<: *environment, CLUSTER_NODE_ID: node-3, CLUSTER_ADVERTISE_ADDR: "node-3:7400"}
    volumes: ["node-3:/data"]

  postgres:
    <<: *service
    image: timescale/timescaledb:2.32.3-pg17
    command: [postgres, -c, max_connections=200] # each GAIA process opens up to DATABASE_POOL_MAX (10)
    environment:
      POSTGRES_USER: gaia
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
      TIMESCALEDB_TELEMETRY: "off"
    shm_size: 256mb
    stop_grace_period: 60s
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      # Check over TCP, because a temporary server answers on the Unix socket while the image initialises the database.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=gaia]
      interval: 5s
      start_period: 60s

  redis:
    <<: *service
    image: redis:8
    command: [redis-server, --save, ""] # no persistence: lost data is recovered from PostgreSQL

  proxy:
    <<: *service
    image: caddy:2
    environment:
      SITE: ${SITE:?}
    ports: ["80:80", "443:443", "443:443/udp"]
    volumes: ["./Caddyfile:/etc/caddy/Caddyfile:ro", "certificates:/data"]

  prometheus:
    <<: *service
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./monitoring:/etc/prometheus:ro", "prometheus:/prometheus"]

volumes:
  node-1:
  node-2:
  node-3:
  postgres:
  certificates:
  prometheus:
