# A CI job that tests something against a real iSCSI target: no root, no kernel module, no service.
test-with-iscsi:
  image: debian:bookworm-slim
  script:
    - apt-get update && apt-get install -y ./lunkeep_*.deb
    - rm -f ready && mkfifo ready
    - lunkeep-target serve --disk disk.vhdx,size=1G --listen 127.0.0.1:0 --iqn iqn.2026-11.org.example:ci --json > ready &
    # If the target fails, it prints the error and the pipe closes.
    - timeout 30 head -n 1 ready > serving.json
    - export URL=$(grep -o 'iscsi://[^"]*' serving.json | sed -n 1p) && test -n "$URL"
    - ./run-my-tests $URL
    # From one golden image per test: snapshot once, then revert between tests.
    - lunkeep-target ctl --image disk.vhdx snapshot create golden
    - ./run-more-tests $URL && lunkeep-target ctl --image disk.vhdx snapshot revert golden
