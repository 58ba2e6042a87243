# A custom kind that is named like a built-in one, with markup wherever a user can write text.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: services.example.org }
spec:
  group: example.org
  scope: Namespaced
  names: { kind: Service, plural: services }
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true }
      additionalPrinterColumns:
        - { name: <b>Note</b>, type: string, jsonPath: .spec.note }
        - { name: Size, type: integer, jsonPath: .spec.size }
        - { name: Tier, type: string, jsonPath: .spec.tier, priority: 1 }
---
apiVersion: example.org/v1
kind: Service
metadata: { name: web, namespace: shop }
spec: { note: <img src=x onerror=alert(2)>, size: 1, tier: gold }
---
apiVersion: v1
kind: Event
metadata: { name: custom, namespace: shop }
involvedObject: { apiVersion: example.org/v1, kind: Service, namespace: shop, name: web }
type: Normal
reason: Noted
message: about the custom service
