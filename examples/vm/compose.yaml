# A virtual machine that boots a cloud image. README.md says how to run it.
name: vm

services:
  machine:
    build: ./qemu
    environment:
      IMAGE_URL: ${IMAGE_URL:?set it to the URL of a cloud image}
      SSH_KEYS: ${SSH_KEYS:?set it to your public SSH key}
      GUEST_NAME: ${COMPOSE_PROJECT_NAME}
      CPUS: 1
      MEMORY_MIB: 1024
      DISK_GIB: 20
      # Each is a TCP port of the container, and the guest's port that it leads to.
      PORTS: "2222:22 8080:80"
    # MEMORY_MIB, and 512 MiB for QEMU.
    mem_limit: 1536m
    volumes: ["disk:/disk"]
    configs: [user-data]
    expose: ["2222", "8080"]
    restart: always
    init: true
    stop_grace_period: 3m
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    healthcheck:
      # QEMU accepts connections even while the guest is down, so wait for the greeting of its SSH server.
      test: [CMD, bash, -c, "head -c 4 </dev/tcp/127.0.0.1/2222 | grep -q SSH-"]
      interval: 5s
      timeout: 5s
      retries: 6
      start_period: 15m
    x-palisade:
      task: {container: {kvm: true}}
      # The first start downloads the image, and an emulated guest boots slowly.
      update: {healthDeadline: 15m}
      routes:
        - {tcp: 2222, port: 2222}
        # Uncomment this once the guest has a web server. A deploy fails if nothing listens behind a route.
        # - {host: vm.localhost, port: 8080}

volumes:
  disk:

configs:
  user-data: {file: user-data.yaml}

x-palisade:
  snapshots: instant
