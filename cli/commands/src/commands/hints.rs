//! Hints for commands of other tools (Docker, Swarm, Nomad, kubectl) that skein does not have.
//!
//! Each hint names the equivalent skein command or a workaround. A test checks that no real command is in the table.

/// The text after "skein has no COMMAND".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hint {
    /// skein has an equivalent.
    Instead(&'static str),
    /// The feature is missing.
    Workaround(&'static str),
    /// The same command works with kubectl.
    Kubectl,
}

use Hint::{Instead, Kubectl, Workaround};

const COMPOSE: Hint = Instead("'skein compose up -d' runs a Compose file on this node");
const NOMAD_JOB: Hint = Instead("write a Kubernetes Deployment or Job, then run 'skein apply -f FILE'");
const SEARCH: Hint = Instead("search on the website of the registry, then run 'skein pull IMAGE'");
const INIT: Hint = Instead("'skein init' creates a cluster with this machine as its first node");
const JOIN: Hint = Instead("'skein token create' prints the command that joins another node");
const LEAVE: Hint = Instead("to remove a node, run 'skein node drain NAME', then 'skein node rm NAME'");
const REBOOT: Hint = Instead(
    "'skein node reboot NAME' drains and reboots a machine, and 'systemctl restart skein' restarts only its agent",
);
const NODES: Hint = Instead("'skein node ls' lists the nodes");
const STATUS: Hint = Instead("'skein cluster status' shows the cluster and its nodes");
const SNAPSHOT: Hint = Instead("'skein snapshot save FILE' saves the cluster state to a file");
const SERVICES: Hint = Instead("'skein get deployments,services' lists the Deployments and Services");
const IMPORT: Hint =
    Instead("use 'skein build -t NAME .' with a Dockerfile that contains FROM scratch and ADD files.tar /");
const UNCHANGED: Hint = Instead(
    "a container cannot be modified: recreate it with 'skein rm -f NAME', then 'skein run IMAGE'. This deletes its files, and the new container gets empty anonymous volumes",
);

/// The longest matching row applies.
const HINTS: &[(&str, Hint)] = &[
    // docker
    ("import", IMPORT),
    ("image import", IMPORT),
    (
        "export",
        Workaround(
            "'skein commit NAME IMAGE', then 'skein save -o FILE IMAGE', exports a container as an image",
        ),
    ),
    ("up", COMPOSE),
    ("down", Instead("'skein delete -f FILE' deletes what 'skein apply -f FILE' created")),
    ("container update", UNCHANGED),
    ("update", UNCHANGED),
    ("search", SEARCH),
    (
        "context",
        Instead("skein uses kubeconfig contexts: select one with --context, or a local agent with --socket"),
    ),
    ("system events", Instead("'skein events --filter type=container' follows the events of containers")),
    ("system info", Instead("'skein info' shows a summary of the cluster")),
    ("secret create", Instead("use 'skein create secret generic NAME --from-file=FILE'")),
    ("secret ls", Instead("'skein get secrets' lists them")),
    ("secret rm", Instead("use 'skein delete secret NAME'")),
    ("secret inspect", Instead("use 'skein describe secret NAME'")),
    ("secret", Instead("'skein get secrets' lists them")),
    ("config ls", Instead("'skein get configmaps' lists them")),
    ("config rm", Instead("use 'skein delete configmap NAME'")),
    ("config create", Instead("use 'skein create configmap NAME --from-file=FILE'")),
    // swarm
    ("swarm init", INIT),
    (
        "swarm join",
        Instead("use 'skein join ADDRESS --token TOKEN'; 'skein token create' prints the full command"),
    ),
    ("swarm join-token", JOIN),
    ("swarm leave", LEAVE),
    ("swarm ca", Instead("the cluster renews its certificates automatically")),
    ("swarm unlock", Instead("'skein cluster unlock --recovery-key FILE' unlocks the keyring")),
    ("swarm unlock-key", Instead("'skein cluster recovery-key' generates a new recovery key")),
    ("swarm", STATUS),
    (
        "service create",
        Instead(
            "use 'skein create deployment NAME --image=IMAGE', then 'skein expose deployment/NAME --port=80'",
        ),
    ),
    ("service ls", SERVICES),
    ("service list", SERVICES),
    ("service ps", Instead("'skein get pods -o wide' lists the pods and their nodes")),
    ("service logs", Instead("use 'skein stack logs shop web', or 'skein logs deployment/NAME'")),
    (
        "service scale",
        Instead("use 'skein stack scale shop web=3', or 'skein scale deployment/NAME --replicas=3'"),
    ),
    ("service rm", Instead("use 'skein delete deployment/NAME service/NAME'")),
    ("service inspect", Instead("use 'skein describe deployment/NAME'")),
    (
        "service update",
        Instead("use 'skein set image deployment/NAME CONTAINER=IMAGE' or 'skein edit deployment/NAME'"),
    ),
    ("service rollback", Instead("use 'skein rollout undo deployment/NAME'")),
    (
        "service run",
        Instead("'skein run -d IMAGE' starts a container, and 'skein apply -f FILE' creates a Deployment"),
    ),
    ("service", SERVICES),
    ("node ps", Instead("'skein describe node NAME' lists the pods on a node")),
    ("node inspect", Instead("use 'skein describe node NAME'")),
    (
        "node update",
        Instead(
            "'skein node drain NAME' drains a node, and 'skein node undrain NAME' makes it schedulable again",
        ),
    ),
    (
        "node promote",
        Instead("the cluster selects its voters automatically; 'skein cluster voters 3' sets their number"),
    ),
    (
        "node demote",
        Instead("the cluster selects its voters automatically; 'skein cluster voters 3' sets their number"),
    ),
    // nomad
    ("job run", NOMAD_JOB),
    ("job plan", NOMAD_JOB),
    ("job init", NOMAD_JOB),
    ("job status", Instead("'skein get all' lists the workloads")),
    ("job stop", Instead("use 'skein delete deployment/NAME'")),
    ("job scale", Instead("use 'skein scale deployment/NAME --replicas=3'")),
    ("job restart", Instead("use 'skein rollout restart deployment/NAME'")),
    ("job revert", Instead("use 'skein rollout undo deployment/NAME'")),
    ("job history", Instead("use 'skein rollout history deployment/NAME'")),
    ("job", Instead("'skein get jobs,deployments' lists them")),
    ("alloc logs", Instead("use 'skein logs NAME'")),
    ("alloc exec", Instead("use 'skein exec -it NAME sh'")),
    ("alloc status", Instead("use 'skein describe pod NAME'")),
    ("alloc stop", Instead("use 'skein delete pod NAME'; the pod's controller replaces it")),
    ("alloc restart", Instead("use 'skein restart NAME'")),
    ("alloc", Instead("'skein get pods -o wide' lists the pods and their nodes")),
    ("node status", NODES),
    ("node eligibility", Instead("'skein node drain NAME' evicts a node's pods and marks it unschedulable")),
    ("server members", NODES),
    ("server join", JOIN),
    ("server force-leave", LEAVE),
    ("server", Instead("'skein agent' runs the node agent, and 'skein init' creates a cluster")),
    ("operator snapshot", SNAPSHOT),
    ("operator", STATUS),
    (
        "monitor",
        Instead("'journalctl -fu skein' shows the agent log, and 'skein events -A' lists recent events"),
    ),
    ("status", STATUS),
    // k3s
    ("kubectl", Instead("omit 'kubectl', as in 'skein get pods'")),
    ("crictl", Instead("'skein ps' lists containers, and 'skein images' lists images")),
    ("ctr", Instead("'skein ps' lists containers, and 'skein images' lists images")),
    ("etcd-snapshot", SNAPSHOT),
    ("secrets-encrypt", Instead("Secrets are always encrypted")),
    ("check-config", Instead("'skein doctor' checks the nodes and reports problems")),
    // uncloud and others
    ("machine init", INIT),
    ("machine add", JOIN),
    ("machine ls", NODES),
    ("machine rm", Instead("use 'skein node rm NAME'")),
    ("machine token", JOIN),
    ("machine", NODES),
    ("deploy", Instead("use 'skein apply -f FILE'")),
    ("node add", JOIN),
    ("node restart", REBOOT),
    ("cluster init", INIT),
    ("cluster create", INIT),
    (
        "cluster join",
        Instead("use 'skein join ADDRESS --token TOKEN'; 'skein token create' prints the full command"),
    ),
    ("cluster info", STATUS),
    ("cluster ls", NODES),
    ("members", NODES),
    ("leave", LEAVE),
    (
        "restore",
        Instead(
            "'skein backup restore' and 'skein snapshot restore FILE' create a cluster from a backup or a snapshot",
        ),
    ),
    (
        "install",
        Instead(
            "'skein apply -f FILE' applies manifests, and 'helm' works with the output of 'skein kubeconfig'",
        ),
    ),
    ("helm", Instead("use 'helm' directly, with the output of 'skein kubeconfig'")),
    ("shell", Instead("'skein exec -it NAME sh' opens a shell in a container")),
    ("ssh", Instead("'skein exec -it NAME sh' opens a shell in a container")),
    ("show", Instead("'skein get pods' lists pods, and 'skein describe pod NAME' shows the details of one")),
    ("list", Instead("'skein get pods' lists pods, and 'skein ps' lists containers")),
    ("ls", Instead("'skein get pods' lists pods, and 'skein ps' lists containers")),
    ("pods", Instead("'skein get pods' lists them")),
    ("nodes", NODES),
    ("deployments", Instead("'skein get deployments' lists them")),
    ("services", SERVICES),
    ("log", Instead("use 'skein logs NAME'")),
    // kubectl
    ("cluster-info", STATUS),
    ("autoscale", Kubectl),
    ("certificate", Kubectl),
    ("config delete-cluster", Kubectl),
    ("config delete-context", Kubectl),
    ("config delete-user", Kubectl),
    ("config get-clusters", Kubectl),
    ("config get-users", Kubectl),
    ("config rename-context", Kubectl),
    ("config set", Kubectl),
    ("config set-cluster", Kubectl),
    ("config set-credentials", Kubectl),
    ("config unset", Kubectl),
    ("config view", Kubectl),
    ("create service", Instead("use 'skein expose deployment/NAME --port=80'")),
    ("create clusterrole", Kubectl),
    ("create cronjob", Kubectl),
    ("create ingress", Kubectl),
    ("create poddisruptionbudget", Kubectl),
    ("create priorityclass", Kubectl),
    ("create quota", Kubectl),
    ("create role", Kubectl),
    ("debug", Kubectl),
    ("kustomize", Kubectl),
    ("proxy", Kubectl),
    ("set resources", Kubectl),
    ("set selector", Kubectl),
    ("set serviceaccount", Kubectl),
];

/// The hint for a command line that starts with a row of the table.
pub fn find(typed: &[String]) -> Option<String> {
    let is_prefix = |row: &&(&str, Hint)| {
        let mut typed = typed.iter();
        row.0.split(' ').all(|word| typed.next().is_some_and(|other| other == word))
    };
    let (words, hint) = HINTS.iter().filter(is_prefix).max_by_key(|(words, _)| words.split(' ').count())?;

    Some(match hint {
        Instead(text) => format!("skein has no '{words}': {text}"),
        Workaround(text) => format!("skein has no '{words}' yet: {text}"),
        Kubectl => {
            format!(
                "skein has no '{words}' yet: use 'kubectl {words}'; on a node, run 'skein kubeconfig --merge' first"
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::parser;
    use super::*;

    fn parsed(text: &str) -> Result<(), parser::ParseError> {
        parser::parse(text.split(' ').skip(1).map(OsString::from).collect()).map(drop)
    }

    #[test]
    fn hints_name_only_real_commands() {
        for (words, _) in HINTS {
            for more in ["", " web", " --all web"] {
                let message = match parsed(&format!("skein {words}{more}")) {
                    Err(parser::ParseError::Hint(message)) => message,
                    other => panic!("'{words}' is a real command: remove it from the table ({other:?})"),
                };
                assert!(message.starts_with(&format!("skein has no '{words}")), "{message}");
            }

            let message = find(&words.split(' ').map(String::from).collect::<Vec<_>>()).unwrap();
            let quoted = message.split('\'').skip(3).step_by(2);
            for command in quoted.filter_map(|text| text.split(" | ").find(|part| part.starts_with("skein ")))
            {
                let command = command.split(" > ").next().unwrap();
                parsed(command).unwrap_or_else(|error| panic!("{words}: '{command}': {error:?}"));
            }
        }
    }

    #[test]
    fn rows_are_unique() {
        let mut words: Vec<&str> = HINTS.iter().map(|(words, _)| *words).collect();
        words.sort_unstable();
        let count = words.len();
        words.dedup();
        assert_eq!(words.len(), count);
    }
}
