# Typed resources and manifests, of built-in and custom kinds. The test supplies the definition of Widget.
terraform {
  required_providers {
    kubernetes = { source = "mirror.test/hashicorp/kubernetes" }
  }
}

provider "kubernetes" {
  ignore_annotations = ["^skein\\.dev/(served|borrowed-hosts|replaces-traefik|holder|network-of-pods)$"]
}

variable "replicas" { default = 1 }

locals {
  pod = {
    metadata = { labels = { app = "web" } }
    spec = {
      terminationGracePeriodSeconds = 1
      containers = [{
        name           = "web"
        image          = "small:1"
        command        = ["httpd", "-f", "-p", "8080", "-h", "/www"]
        ports          = [{ name = "http", containerPort = 8080 }]
        resources      = { requests = { cpu = "10m" } }
        readinessProbe = { tcpSocket = { port = 8080 }, periodSeconds = 1 }
      }]
    }
  }
}

resource "kubernetes_manifest" "settings" {
  manifest = {
    apiVersion = "v1"
    kind       = "ConfigMap"
    metadata   = { name = "settings", namespace = "default" }
    data       = { replicas = tostring(var.replicas) }
  }
}

resource "kubernetes_manifest" "web" {
  manifest = {
    apiVersion = "apps/v1"
    kind       = "Deployment"
    metadata   = { name = "web", namespace = "default" }
    spec       = { replicas = var.replicas, selector = { matchLabels = { app = "web" } }, template = local.pod }
  }

  wait { rollout = true }
}

resource "kubernetes_manifest" "service" {
  manifest = {
    apiVersion = "v1"
    kind       = "Service"
    metadata   = { name = "web", namespace = "default" }
    spec = {
      selector = { app = "web" }
      ports    = [{ name = "a", port = 80, targetPort = 8080 }, { name = "b", port = 81, targetPort = "http" }]
    }
  }
}

resource "kubernetes_manifest" "definition" {
  manifest = {
    apiVersion = "apiextensions.k8s.io/v1"
    kind       = "CustomResourceDefinition"
    metadata   = { name = "gadgets.a.test" }
    spec = {
      group = "a.test"
      scope = "Cluster"
      names = { kind = "Gadget", plural = "gadgets" }
      versions = [{
        name         = "v1"
        served       = true
        storage      = true
        subresources = { status = {} }
        schema       = { openAPIV3Schema = { type = "object", properties = { size = { type = "integer" } } } }
      }]
    }
  }
}

resource "kubernetes_manifest" "widget" {
  manifest = {
    apiVersion = "a.test/v1"
    kind       = "Widget"
    metadata   = { name = "first", namespace = "default" }
    spec       = { size = var.replicas }
  }
}

resource "kubernetes_manifest" "issuer" {
  manifest = {
    apiVersion = "cert-manager.io/v1"
    kind       = "Issuer"
    metadata   = { name = "own", namespace = "default" }
    spec       = { ca = { secretName = "authority" } }
  }
}

resource "kubernetes_secret_v1" "password" {
  metadata { name = "password" }
  data = { password = "secret-${var.replicas}" }
}

resource "kubernetes_daemon_set_v1" "idle" {
  metadata { name = "idle" }
  wait_for_rollout = false

  spec {
    selector { match_labels = { app = "idle" } }
    template {
      metadata { labels = { app = "idle" } }
      spec {
        node_selector = { absent = "true" }
        container {
          name  = "idle"
          image = "small:${var.replicas}"
        }
      }
    }
  }
}

resource "kubernetes_ingress_v1" "site" {
  metadata { name = "site" }
  wait_for_load_balancer = true

  spec {
    ingress_class_name = "traefik"
    rule {
      host = "site.test"
      http {
        path {
          path      = "/"
          path_type = "Prefix"
          backend {
            service {
              name = "web"
              port { number = 80 }
            }
          }
        }
      }
    }
  }
}
