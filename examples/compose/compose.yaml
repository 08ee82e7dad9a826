# A shop over several hosts. Every host runs this same file; see docs/guides/compose.md.
# The project is the DNS scope: within it, web.mesh.internal means its own service.
name: ${COMPOSE_PROJECT_NAME:-shop}

x-mesh: &mesh
  networks: [mesh]
  dns: 169.254.32.53 # meshnet's DNS server, on every host.
  # `meshnet docker network --env >> .env` adds the host's search domains, which this key replaces.
  dns_search: ${MESH_DNS_SEARCH:-mesh.internal}
  dns_opt:
    - ndots:1 # Resolve a short name such as `web` in the mesh, not to this host's replicas.
    - attempts:5 # Retransmit queries more often while a node restarts.
  restart: always

services:
  proxy:
    <<: *mesh
    image: nginx:1-alpine
    ports: ["${PORT:-8080}:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [web]

  web:
    <<: *mesh
    image: python:3-alpine
    command: [python3, /app/web.py]
    volumes: ["./web.py:/app/web.py:ro"]
    # A qualified name never means another project's container, even before this one's has started.
    environment:
      DB_HOST: db.${COMPOSE_PROJECT_NAME:?export it for podman-compose}.mesh.internal
      DB_PORT: "6379"
      CACHE_HOST: cache.${COMPOSE_PROJECT_NAME}.mesh.internal
      CACHE_PORT: "11211"
    deploy:
      replicas: 2
    # This label declares the service `web`: one virtual IP for the replicas of all hosts.
    labels:
      meshnet.service.ports: "8000"
    # A replica receives connections only while Docker reports it as healthy.
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8000/health"]
      interval: 2s
      timeout: 5s # With the default of 30s, a hung replica would receive connections for a minute.
      retries: 2

  # Only the host that is started with `--profile data` runs these two.
  db:
    <<: *mesh
    image: redis:7-alpine
    command: [redis-server, --appendonly, "yes", --dir, /data, --protected-mode, "no"]
    volumes: ["data:/data"]
    # If this host dies, connections through the VIP are reset. Direct ones would hang.
    labels:
      meshnet.service.ports: "6379"
    profiles: [data]

  cache:
    <<: *mesh
    image: memcached:1-alpine
    profiles: [data]

networks:
  mesh:
    external: true

volumes:
  data:
