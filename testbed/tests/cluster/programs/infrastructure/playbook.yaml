# A second run must change nothing.
- hosts: localhost
  connection: local
  gather_facts: false
  module_defaults:
    group/kubernetes.core.k8s: {namespace: default}
  tasks:
    - name: Create a Deployment and wait for it
      kubernetes.core.k8s:
        wait: true
        wait_sleep: 1
        definition:
          apiVersion: apps/v1
          kind: Deployment
          metadata: {name: shop}
          spec:
            selector: {matchLabels: {app: shop}}
            template:
              metadata: {labels: {app: shop}}
              spec:
                terminationGracePeriodSeconds: 1
                containers: [{name: shop, image: "small:1", command: [sleep, "1000"]}]

    - name: Replace a member that is absent at first
      kubernetes.core.k8s_json_patch:
        api_version: apps/v1
        kind: Deployment
        name: shop
        patch: [{op: replace, path: /spec/minReadySeconds, value: 1}]

    - name: Apply a custom object on the server
      kubernetes.core.k8s:
        apply: true
        server_side_apply: {field_manager: ansible}
        definition: {apiVersion: a.test/v1, kind: Widget, metadata: {name: second}, spec: {size: 2}}

    - name: Find the pod
      kubernetes.core.k8s_info: {kind: Pod, label_selectors: [app=shop]}
      register: pods

    - name: Run a command in it
      kubernetes.core.k8s_exec: {pod: "{{ pods.resources[0].metadata.name }}", command: hostname}
      register: hostname
      changed_when: false
      failed_when: hostname.stdout | trim != pods.resources[0].metadata.name
