# A process that counts its starts in a volume.
name: counter
task:
  command: [./run]
  files:
    run:
      mode: "0755"
      content: |
        #!/bin/sh
        date >> data/starts
        echo "start number $(wc -l < data/starts)"
        exec sleep infinity
  mounts:
    - {volume: data, path: data}
update: {minHealthy: 0s}
