//! The roles and bindings that every cluster has. Names and permissions are those that Kubernetes documents for
//! its default roles, so that charts and operators can rely on them.

use api::Object;
use api::kinds::Kind;
use api::typed::{ClusterRole, ClusterRoleBinding, Role};
use serde_json::{Value, json};

use super::rules::Rule;
use super::{AUTHENTICATED, MASTERS};

/// The label of default objects. One of the same name without it belongs to a user.
pub const LABEL: (&str, &str) = ("kubernetes.io/bootstrapping", "rbac-defaults");
/// With `false`, a default object is left as it is.
pub const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const RBAC: &str = ClusterRole::ID.group;

const READ: &str = "get list watch";
const WRITE: &str = "create delete deletecollection patch update";
const READ_UPDATE: &str = "get list patch update watch";
const READ_WRITE: &str = "create delete deletecollection get list patch update watch";

/// Verbs, API group and resources. The group `/` stands for URL paths.
type Row = (&'static str, &'static str, &'static str);

const VIEW: &[Row] = &[
    (READ, "", "configmaps endpoints persistentvolumeclaims persistentvolumeclaims/status pods"),
    (READ, "", "replicationcontrollers replicationcontrollers/scale replicationcontrollers/status"),
    (READ, "", "serviceaccounts services services/status bindings limitranges namespaces namespaces/status"),
    (READ, "", "events pods/log pods/status resourcequotas resourcequotas/status"),
    (READ, "events.k8s.io", "events"),
    (READ, "discovery.k8s.io", "endpointslices"),
    (
        READ,
        "apps",
        "controllerrevisions daemonsets daemonsets/status deployments deployments/scale deployments/status",
    ),
    (
        READ,
        "apps",
        "replicasets replicasets/scale replicasets/status statefulsets statefulsets/scale statefulsets/status",
    ),
    (READ, "autoscaling", "horizontalpodautoscalers horizontalpodautoscalers/status"),
    (READ, "batch", "cronjobs cronjobs/status jobs jobs/status"),
    (READ, "policy", "poddisruptionbudgets poddisruptionbudgets/status"),
    (READ, "networking.k8s.io", "ingresses ingresses/status networkpolicies"),
    (READ, "cert-manager.io", "certificates certificates/status issuers issuers/status"),
    (READ, "metrics.k8s.io", "pods"),
    (READ, "resource.k8s.io", "resourceclaims resourceclaims/status resourceclaimtemplates"),
];

/// Endpoints are not writable: they could direct traffic to another namespace.
const EDIT: &[Row] = &[
    (READ, "", "pods/attach pods/exec pods/portforward pods/proxy secrets services/proxy"),
    ("impersonate", "", "serviceaccounts"),
    ("create", "", "pods/eviction serviceaccounts/token"),
    (WRITE, "", "pods pods/attach pods/exec pods/portforward pods/proxy"),
    (
        WRITE,
        "",
        "configmaps events persistentvolumeclaims replicationcontrollers replicationcontrollers/scale",
    ),
    (WRITE, "", "secrets serviceaccounts services services/proxy"),
    (WRITE, "events.k8s.io", "events"),
    (
        WRITE,
        "apps",
        "daemonsets deployments deployments/rollback deployments/scale replicasets replicasets/scale",
    ),
    (WRITE, "apps", "statefulsets statefulsets/scale"),
    (WRITE, "autoscaling", "horizontalpodautoscalers"),
    (WRITE, "batch", "cronjobs jobs"),
    (WRITE, "policy", "poddisruptionbudgets"),
    (WRITE, "networking.k8s.io", "ingresses networkpolicies"),
    (READ_WRITE, "coordination.k8s.io", "leases"),
    (WRITE, "resource.k8s.io", "resourceclaims resourceclaimtemplates"),
];

const ADMIN: &[Row] = &[
    ("create", "authorization.k8s.io", "localsubjectaccessreviews"),
    (READ_WRITE, RBAC, "rolebindings roles"),
];
const EVERYTHING: &[Row] = &[("*", "*", "*"), ("*", "/", "*")];

/// What kube-scheduler needs, apart from its own lease and the binding of volumes.
const SCHEDULER: &[Row] = &[
    (
        READ,
        "",
        "namespaces nodes persistentvolumeclaims persistentvolumes pods replicationcontrollers services",
    ),
    (READ, "apps", "replicasets statefulsets"),
    (READ, "policy", "poddisruptionbudgets"),
    (READ, "storage.k8s.io", "csidrivers csinodes csistoragecapacities volumeattachments"),
    (READ, "resource.k8s.io", "deviceclasses resourceslices"),
    (READ_UPDATE, "resource.k8s.io", "resourceclaims resourceclaims/status"),
    ("create", "", "bindings pods/binding"),
    ("delete", "", "pods"),
    ("patch update", "", "pods/status"),
    ("update", "", "pods/finalizers"),
    ("create patch update", "", "events"),
    ("create patch update", "events.k8s.io", "events"),
    ("create", "coordination.k8s.io", "leases"),
    ("create", "authentication.k8s.io", "tokenreviews"),
    ("create", "authorization.k8s.io", "subjectaccessreviews"),
];

/// The other cluster roles: name, the groups that it is bound to, and rules.
const ROLES: &[(&str, &[&str], &[Row])] = &[
    ("cluster-admin", &[MASTERS], EVERYTHING),
    (
        "system:basic-user",
        &[AUTHENTICATED],
        &[
            ("create", "authorization.k8s.io", "selfsubjectaccessreviews selfsubjectrulesreviews"),
            ("create", "authentication.k8s.io", "selfsubjectreviews"),
        ],
    ),
    (
        "system:discovery",
        &[AUTHENTICATED],
        &[(
            "get",
            "/",
            "/api /api/* /apis /apis/* /healthz /livez /openapi /openapi/* /readyz /version /version/",
        )],
    ),
    (
        "system:public-info-viewer",
        &[AUTHENTICATED, "system:unauthenticated"],
        &[("get", "/", "/healthz /livez /readyz /version /version/")],
    ),
    (
        "system:service-account-issuer-discovery",
        &["system:serviceaccounts"],
        &[("get", "/", "/.well-known/openid-configuration /openid/v1/jwks")],
    ),
    (
        "system:monitoring",
        &["system:monitoring"],
        &[
            ("get", "/", "/healthz /healthz/* /livez /livez/* /metrics /readyz /readyz/*"),
            ("get", "", "nodes/metrics"),
        ],
    ),
    (
        "system:auth-delegator",
        &[],
        &[
            ("create", "authentication.k8s.io", "tokenreviews"),
            ("create", "authorization.k8s.io", "subjectaccessreviews"),
        ],
    ),
    (
        "system:volume-scheduler",
        &[],
        &[
            (READ_UPDATE, "", "persistentvolumeclaims persistentvolumes"),
            (READ, "storage.k8s.io", "storageclasses"),
        ],
    ),
    ("skein:discovery", &[AUTHENTICATED], &[("get", "/", "/skein/v1/registry")]),
    ("skein:repository-owner", &[AUTHENTICATED], &[("get list update", "skein.dev", "ownrepositories")]),
    // A build runs code on a node, so this is not part of `edit`.
    ("skein:builder", &[], &[("create", "skein.dev", "builds")]),
    (
        "skein:cluster-viewer",
        &[],
        &[
            (READ, "", "nodes nodes/stats persistentvolumes"),
            (READ, "metrics.k8s.io", "nodes"),
            (READ, "storage.k8s.io", "storageclasses"),
            (READ, "networking.k8s.io", "ingressclasses"),
            (READ, "skein.dev", "addresspools cluster/network cluster/status images networks"),
        ],
    ),
];

fn rules(rows: &[Row]) -> Vec<Rule> {
    let words = |text: &str| text.split(' ').map(String::from).collect();
    let rule = |(verbs, group, targets): &Row| match *group {
        "/" => Rule { verbs: words(verbs), urls: words(targets), ..Rule::default() },
        _ => Rule {
            verbs: words(verbs),
            api_groups: words(group),
            resources: words(targets),
            ..Rule::default()
        },
    };

    rows.iter().map(rule).collect()
}

/// The rules of `cluster-admin`.
pub fn everything() -> Vec<Rule> {
    rules(EVERYTHING)
}

pub fn is_default(object: &Object) -> bool {
    object.label(LABEL.0) == Some(LABEL.1)
}

fn object(kind: &'static Kind, name: &str, fields: Value) -> (&'static Kind, Object) {
    let mut object = Object(fields);
    object.set(&["apiVersion"], json!(kind.api_version()));
    object.set(&["kind"], json!(kind.kind));
    object.set(&["metadata", "name"], json!(name));
    object.set_label(LABEL.0, LABEL.1);
    object.set_annotation(AUTOUPDATE, "true");

    (kind, object)
}

/// All default objects, each role before its binding.
pub fn default_objects() -> Vec<(&'static Kind, Object)> {
    let mut objects = Vec::new();
    let aggregate_to = |role: &str| json!({format!("{RBAC}/aggregate-to-{role}"): "true"});
    for (name, rows, part_of) in
        [("view", VIEW, Some("edit")), ("edit", EDIT, Some("admin")), ("admin", ADMIN, None)]
    {
        let part = json!({"metadata": {"labels": aggregate_to(name)}, "rules": rules(rows)});
        objects.push(object(ClusterRole::KIND, &format!("system:aggregate-to-{name}"), part));

        let aggregated = json!({
            "metadata": {"labels": part_of.map_or(json!({}), aggregate_to)},
            "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": aggregate_to(name)}]},
        });
        objects.push(object(ClusterRole::KIND, name, aggregated));
    }

    for (name, groups, rows) in ROLES {
        objects.push(object(ClusterRole::KIND, name, json!({"rules": rules(rows)})));
        let subjects: Vec<Value> =
            groups.iter().map(|group| json!({"apiGroup": RBAC, "kind": "Group", "name": group})).collect();
        let binding =
            json!({"roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": name}, "subjects": subjects});
        if !groups.is_empty() {
            objects.push(object(ClusterRoleBinding::KIND, name, binding));
        }
    }

    for signer in ["kube-apiserver-client", "kube-apiserver-client-kubelet", "kubelet-serving"] {
        let mut approver = rules(&[("approve", "certificates.k8s.io", "signers")]);
        for rule in &mut approver {
            rule.resource_names = vec![format!("kubernetes.io/{signer}")];
        }

        let name = format!("system:certificates.k8s.io:{signer}-approver");
        objects.push(object(ClusterRole::KIND, &name, json!({"rules": approver})));
    }

    let mut scheduler = rules(&[("get list update watch", "coordination.k8s.io", "leases")]);
    for rule in &mut scheduler {
        rule.resource_names = vec!["kube-scheduler".into()];
    }

    scheduler.extend(rules(SCHEDULER));
    objects.push(object(ClusterRole::KIND, "system:kube-scheduler", json!({"rules": scheduler})));

    // Charts of API extensions and metrics proxies bind this role.
    let mut reader = rules(&[(READ, "", "configmaps")]);
    for rule in &mut reader {
        rule.resource_names = vec!["extension-apiserver-authentication".into()];
    }

    let reader = json!({"metadata": {"namespace": "kube-system"}, "rules": reader});
    objects.push(object(Role::KIND, "extension-apiserver-authentication-reader", reader));
    objects
}
