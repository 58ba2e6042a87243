# Turns on replicated volumes, which are experimental.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: replicated}
provisioner: skein.dev/replicated
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
