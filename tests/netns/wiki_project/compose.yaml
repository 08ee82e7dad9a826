# Every host runs this file with its number in HOST. The image is empty, and TREE has the servers.
name: wiki

x-common: &common
  image: wiki
  networks: [mesh]
  dns: 169.254.32.53
  dns_search: mesh.internal
  dns_opt: ["ndots:1"]
  restart: always
  stop_grace_period: 2s
  volumes:
    - /usr:/usr:ro
    - ${TREE}:${TREE}:ro
    - ${TREE}/debian/usr/share:/usr/share:ro
    - .:/app:ro

services:
  traefik:
    <<: *common
    command: >-
      traefik --global.checknewversion=false --global.sendanonymoususage=false
      --entrypoints.web.address=:80 --providers.file.filename=/app/traefik.yaml
    ports: ["80:80"]
  api:
    <<: *common
    hostname: api-${HOST}
    command: /usr/bin/python3 -S /app/api.py
    environment:
      DB_HOST: db
      DB_PORT: "5432"
    labels:
      meshnet.service.ports: "8000"
  etcd:
    <<: *common
    hostname: etcd-${HOST}
    command: >-
      etcd --name etcd-${HOST} --data-dir /data/etcd --heartbeat-interval 500 --election-timeout 5000
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://etcd-${HOST}:2380
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://etcd-${HOST}:2379
      --initial-cluster etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1:2379/health"]
      interval: 15s
      timeout: 10s
  redis:
    <<: *common
    hostname: redis-${HOST}
    entrypoint: [sh, -c]
    command:
      - >-
        exec redis-server --dir /data --protected-mode no --replica-announce-ip redis-${HOST}
        $$([ ${HOST} = 3 ] || echo --replicaof redis-3 6379)
  sentinel:
    <<: *common
    hostname: sentinel-${HOST}
    entrypoint: [sh, -c]
    command:
      - >-
        cp -n /app/sentinel.conf /data; until getent hosts redis-3; do sleep 2; done;
        exec redis-server /data/sentinel.conf --sentinel
  alertmanager:
    <<: *common
    hostname: alertmanager-${HOST}
    entrypoint: [sh, -c]
    command:
      - >-
        address=$$(ip -4 -o addr show ethmesh0 | awk -F '[ /]+' '{print $$4}');
        exec alertmanager --config.file /app/alertmanager.yaml --storage.path /data --cluster.advertise-address $$address:9094
        --cluster.peer alertmanager-1:9094 --cluster.peer alertmanager-2:9094 --cluster.peer alertmanager-3:9094
  db:
    <<: *common
    profiles: [data]
    user: postgres
    stop_signal: SIGINT
    entrypoint: [sh, -c]
    command:
      - >-
        [ -d /data/pg ] || { initdb -N -A trust /data/pg; echo host all all samenet trust >> /data/pg/pg_hba.conf;
        echo 'create table visits (id serial)' | postgres --single -D /data/pg; };
        exec postgres -D /data/pg -h '*'
  prometheus:
    <<: *common
    profiles: [data]
    command: prometheus --config.file /app/prometheus.yaml --storage.tsdb.path /data/prometheus

networks:
  mesh:
    external: true
