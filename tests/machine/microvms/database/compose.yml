services:
  db:
    image: localhost/server
    hostname: db
    labels: {vxmesh.service: store}
    healthcheck:
      test: wget -qO- http://127.0.0.1
      start_period: 5m
      start_interval: 5s
      interval: 1h
networks:
  default: {name: backend, external: true}
