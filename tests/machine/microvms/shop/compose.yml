services:
  web:
    image: localhost/server
    command: sh -c 'wget -qO /first-answer http://db; exec serve'
    ports: ["8080:80"]
    networks: [default, backend]
    depends_on:
      cache: {condition: service_healthy}
  cache:
    image: localhost/server
    hostname: cache
    healthcheck:
      test: wget -qO- http://127.0.0.1
      start_period: 5m
      start_interval: 5s
      interval: 1h
  job:
    image: localhost/server
    networks: [default, backend]
    labels: {vxmesh.allow: "db:80, good.example:80"}
networks:
  backend: {external: true}
