# A stack, which the tests deploy under a long name.
services:
  frontend:
    image: testbed-busybox:1
    command: [sh, -c, "echo frontend is up; exec httpd -f -p 8080 -h /www"]
    ports: ["30880:8080"]
    stop_grace_period: 1s
    deploy: { replicas: 2 }
  background-image-resizing-worker:
    image: testbed-busybox:1
    command: [sh, -c, "echo worker is up; sleep 9999"]
    stop_grace_period: 1s
