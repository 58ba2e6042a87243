---
cdiVersion: 0.5.0
kind: example.com/gpu
devices:
  - name: "0"
    containerEdits:
      deviceNodes: [{path: /dev/gpu0}, {path: /dev/dri/card10}]
  - name: "1"
    containerEdits:
      deviceNodes: [{path: /dev/gpu1}, {path: /dev/dri/card11}]
  - name: GPU-a
    containerEdits:
      deviceNodes: [{path: /dev/gpu0}, {path: /dev/dri/card10}]
  - name: GPU-b
    containerEdits:
      deviceNodes: [{path: /dev/gpu1}, {path: /dev/dri/card11}]
  - name: all
    containerEdits:
      deviceNodes: [{path: /dev/gpu0}, {path: /dev/dri/card10}, {path: /dev/gpu1}, {path: /dev/dri/card11}]
containerEdits:
  env: [VISIBLE_DEVICES=void]
  additionalGids: [0, 44]
  deviceNodes:
    - {path: /dev/control, hostPath: /dev/control99, major: 60, minor: 99, fileMode: 8630, permissions: rw}
  hooks:
    - {hookName: createContainer, path: /opt/gpu/hook, args: [hook, libgpu.so.1], env: [DEBUG=false]}
  mounts:
    - {hostPath: /opt/gpu/libgpu.so.1, containerPath: /usr/lib/libgpu.so.1, options: [ro, nosuid, nodev, rbind, rprivate]}
