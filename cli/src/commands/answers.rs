//! Words that users of other tools type by habit, and skein does not have.
//!
//! Decides what is answered: the command that does it here, or what helps meanwhile. A word that becomes a command leaves the
//! table; a test says so.

/// What is said after "skein has no WORDS".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// Something else does it.
    Instead(&'static str),
    /// Nothing does it yet.
    Meanwhile(&'static str),
    /// kubectl does it, by the same words.
    Kubectl,
}

use Answer::{Instead, Kubectl, Meanwhile};

const COMPOSE: Answer = Meanwhile(
    "'kompose convert' makes manifests of a compose file, and 'skein apply -f DIRECTORY' starts them",
);
const ONE_NETWORK: Answer =
    Instead("a container is in one network for good: 'skein run --network NAME IMAGE' makes it there");
const NOMAD_JOB: Answer =
    Instead("write it as a Deployment or a Job of Kubernetes, then 'skein apply -f FILE' runs it");
const SEARCH: Answer = Instead("look on the registry's own page, then 'skein pull IMAGE'");
const FOUND: Answer = Instead("'skein init' makes a cluster with this machine as its first member");
const INVITE: Answer = Instead("'skein token create' prints the line that makes a further machine a member");
const LEAVE: Answer = Instead("'skein node drain NAME', then 'skein node rm NAME' takes a machine off");
const MACHINES: Answer = Instead("'skein node ls' lists the machines");
const STATUS: Answer = Instead("'skein cluster status' shows the cluster and its machines");
const BACKUP: Answer = Instead("'skein cluster backup FILE' writes the whole state to a file");
const SERVICES: Answer = Instead("'skein get deployments,services' lists what runs and how it is reached");
const IMPORT: Answer = Instead(
    "'skein build -t NAME .' makes an image of a Dockerfile with the lines FROM scratch and ADD files.tar /",
);
const UNCHANGED: Answer =
    Instead("a container stays as it was made: 'skein rm -f NAME', then 'skein run IMAGE' makes it anew");

/// Of several rows that fit, the one with most words counts.
const TABLE: &[(&str, Answer)] = &[
    // docker
    ("import", IMPORT),
    ("image import", IMPORT),
    ("export", Meanwhile("'skein cp NAME:/ DIRECTORY' copies a container's files")),
    ("compose", COMPOSE),
    ("up", COMPOSE),
    ("down", Instead("'skein delete -f FILE' removes what 'skein apply -f FILE' made")),
    ("network connect", ONE_NETWORK),
    ("network disconnect", ONE_NETWORK),
    ("container create", Instead("'skein run -d IMAGE' makes a container and starts it")),
    ("container update", UNCHANGED),
    ("container rename", UNCHANGED),
    ("update", UNCHANGED),
    ("rename", UNCHANGED),
    ("pause", Meanwhile("'skein stop NAME' ends a container and keeps its files")),
    ("unpause", Instead("'skein start NAME' starts a container that was stopped")),
    ("search", SEARCH),
    (
        "context",
        Instead("skein asks the agent of its own machine: type it there, or name a socket with --socket"),
    ),
    ("system df", Instead("'skein images' lists the images with their sizes")),
    ("system events", Instead("'skein events -A' shows what happened")),
    ("system info", Instead("'skein info' shows what the cluster has and runs")),
    ("secret create", Instead("'skein create secret generic NAME --from-file=FILE' does it")),
    ("secret ls", Instead("'skein get secrets' lists them")),
    ("secret rm", Instead("'skein delete secret NAME' does it")),
    ("secret inspect", Instead("'skein describe secret NAME' does it")),
    ("secret", Instead("'skein get secrets' lists them")),
    ("config ls", Instead("'skein get configmaps' lists them")),
    ("config rm", Instead("'skein delete configmap NAME' does it")),
    ("config create", Instead("'skein create configmap NAME --from-file=FILE' does it")),
    ("config", Kubectl),
    // swarm
    ("swarm init", FOUND),
    (
        "swarm join",
        Instead("'skein join ADDRESS --token TOKEN' does it; 'skein token create' prints that line"),
    ),
    ("swarm join-token", INVITE),
    ("swarm leave", LEAVE),
    ("swarm ca", Instead("the cluster renews its certificates by itself")),
    ("swarm unlock", Instead("'skein cluster unlock --recovery-key FILE' opens the keyring")),
    ("swarm unlock-key", Instead("'skein cluster recovery-key' makes a new recovery key")),
    ("swarm", STATUS),
    (
        "service create",
        Instead(
            "'skein create deployment NAME --image=IMAGE' does it, then 'skein expose deployment/NAME --port=80'",
        ),
    ),
    ("service ls", SERVICES),
    ("service list", SERVICES),
    ("service ps", Instead("'skein get pods -o wide' lists what runs, and where")),
    ("service logs", Instead("'skein logs deployment/NAME' does it")),
    ("service scale", Instead("'skein scale deployment/NAME --replicas=3' does it")),
    ("service rm", Instead("'skein delete deployment/NAME service/NAME' does it")),
    ("service inspect", Instead("'skein describe deployment/NAME' does it")),
    (
        "service update",
        Instead("'skein set image deployment/NAME CONTAINER=IMAGE' does it, or 'skein edit deployment/NAME'"),
    ),
    ("service rollback", Instead("'skein rollout undo deployment/NAME' does it")),
    ("service run", Instead("'skein run -d IMAGE' starts a container, 'skein apply -f FILE' a Deployment")),
    ("service", SERVICES),
    ("stack ls", SERVICES),
    ("stack services", SERVICES),
    ("stack ps", Instead("'skein get pods -o wide' lists what runs, and where")),
    ("stack rm", Instead("'skein delete -f FILE' removes what 'skein apply -f FILE' made")),
    ("stack", COMPOSE),
    ("node ps", Instead("'skein describe node NAME' lists the pods of a machine")),
    ("node inspect", Instead("'skein describe node NAME' does it")),
    (
        "node update",
        Instead(
            "'skein node drain NAME' empties a machine, 'skein node undrain NAME' lets it take part again",
        ),
    ),
    ("node promote", Instead("the cluster chooses who votes; 'skein cluster voters 3' says how many")),
    ("node demote", Instead("the cluster chooses who votes; 'skein cluster voters 3' says how many")),
    // nomad
    ("job run", NOMAD_JOB),
    ("job plan", NOMAD_JOB),
    ("job init", NOMAD_JOB),
    ("job status", Instead("'skein get all' lists what runs")),
    ("job stop", Instead("'skein delete deployment/NAME' does it")),
    ("job scale", Instead("'skein scale deployment/NAME --replicas=3' does it")),
    ("job restart", Instead("'skein rollout restart deployment/NAME' does it")),
    ("job revert", Instead("'skein rollout undo deployment/NAME' does it")),
    ("job history", Instead("'skein rollout history deployment/NAME' does it")),
    ("job", Instead("'skein get jobs,deployments' lists them")),
    ("alloc logs", Instead("'skein logs NAME' does it")),
    ("alloc exec", Instead("'skein exec -it NAME sh' does it")),
    ("alloc status", Instead("'skein describe pod NAME' does it")),
    ("alloc stop", Instead("'skein delete pod NAME' does it; what made the pod replaces it")),
    ("alloc restart", Instead("'skein restart NAME' does it")),
    ("alloc", Instead("'skein get pods -o wide' lists what runs, and where")),
    ("node status", MACHINES),
    ("node eligibility", Instead("'skein node drain NAME' empties a machine and keeps it empty")),
    ("server members", MACHINES),
    ("server join", INVITE),
    ("server force-leave", LEAVE),
    ("server", Instead("'skein agent' runs a machine's part, and 'skein init' makes a cluster")),
    ("operator snapshot", BACKUP),
    ("operator", STATUS),
    ("monitor", Instead("'journalctl -fu skein' shows the agent's log, 'skein events -A' what happened")),
    ("status", STATUS),
    // k3s
    ("kubectl", Instead("leave 'kubectl' out: 'skein get pods' is the same")),
    ("crictl", Instead("'skein ps' lists containers, 'skein images' images")),
    ("ctr", Instead("'skein ps' lists containers, 'skein images' images")),
    ("etcd-snapshot", BACKUP),
    ("secrets-encrypt", Instead("the cluster's secrets are always encrypted")),
    ("check-config", Instead("'skein doctor' checks the machines, and says what is missing")),
    // uncloud and others
    ("machine init", FOUND),
    ("machine add", INVITE),
    ("machine ls", MACHINES),
    ("machine rm", Instead("'skein node rm NAME' does it")),
    ("machine token", INVITE),
    ("machine", MACHINES),
    ("deploy", Instead("'skein apply -f FILE' does it")),
    ("node add", INVITE),
    ("cluster init", FOUND),
    ("cluster create", FOUND),
    (
        "cluster join",
        Instead("'skein join ADDRESS --token TOKEN' does it; 'skein token create' prints that line"),
    ),
    ("cluster info", STATUS),
    ("cluster ls", MACHINES),
    ("members", MACHINES),
    ("leave", LEAVE),
    ("backup", BACKUP),
    ("restore", Instead("'skein cluster restore FILE' makes a cluster out of a backup")),
    (
        "install",
        Instead("'skein apply -f FILE' runs manifests; 'helm' works with the file of 'skein kubeconfig'"),
    ),
    ("helm", Instead("'helm' itself works with the file of 'skein kubeconfig'")),
    ("shell", Instead("'skein exec -it NAME sh' opens one in a container")),
    ("ssh", Instead("'skein exec -it NAME sh' opens a shell in a container")),
    ("show", Instead("'skein get pods' lists, 'skein describe pod NAME' shows one in detail")),
    ("list", Instead("'skein get pods' lists pods, 'skein ps' containers")),
    ("ls", Instead("'skein get pods' lists pods, 'skein ps' containers")),
    ("pods", Instead("'skein get pods' lists them")),
    ("nodes", MACHINES),
    ("deployments", Instead("'skein get deployments' lists them")),
    ("services", SERVICES),
    ("log", Instead("'skein logs NAME' does it")),
    // kubectl
    ("cluster-info", STATUS),
    ("api-resources", Kubectl),
    ("api-versions", Kubectl),
    ("autoscale", Kubectl),
    ("certificate", Kubectl),
    ("create service", Instead("'skein expose deployment/NAME --port=80' does it")),
    ("create clusterrole", Kubectl),
    ("create clusterrolebinding", Kubectl),
    ("create cronjob", Kubectl),
    ("create ingress", Kubectl),
    ("create poddisruptionbudget", Kubectl),
    ("create priorityclass", Kubectl),
    ("create quota", Kubectl),
    ("create role", Kubectl),
    ("create rolebinding", Kubectl),
    ("create serviceaccount", Kubectl),
    ("create token", Kubectl),
    ("debug", Kubectl),
    ("kustomize", Kubectl),
    ("proxy", Kubectl),
    ("replace", Kubectl),
    ("set resources", Kubectl),
    ("set selector", Kubectl),
    ("set serviceaccount", Kubectl),
];

/// The answer to a line's words, if it begins with some of the table.
pub fn to(typed: &[String]) -> Option<String> {
    let fits = |row: &&(&str, Answer)| {
        let mut typed = typed.iter();
        row.0.split(' ').all(|word| typed.next().is_some_and(|other| other == word))
    };
    let (words, answer) = TABLE.iter().filter(fits).max_by_key(|(words, _)| words.split(' ').count())?;
    Some(match answer {
        Instead(text) => format!("skein has no '{words}': {text}"),
        Meanwhile(text) => format!("skein has no '{words}' yet: {text}"),
        Kubectl => {
            format!("skein has no '{words}' yet: 'kubectl {words}' does it, after 'skein kubeconfig --merge'")
        }
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::line;
    use super::*;

    fn parsed(text: &str) -> Result<(), line::Refused> {
        line::parse(text.split(' ').skip(1).map(OsString::from).collect()).map(drop)
    }

    #[test]
    fn every_word_is_answered_and_every_command_in_an_answer_is_there() {
        for (words, _) in TABLE {
            for more in ["", " web", " --all web"] {
                let said = match parsed(&format!("skein {words}{more}")) {
                    Err(line::Refused::Answered(said)) => said,
                    other => panic!("'{words}' is no habit: take it out of the table ({other:?})"),
                };
                assert!(said.starts_with(&format!("skein has no '{words}")), "{said}");
            }
            let said = to(&words.split(' ').map(String::from).collect::<Vec<_>>()).unwrap();
            let quoted = said.split('\'').skip(3).step_by(2);
            for command in quoted.filter_map(|text| text.split(" | ").find(|part| part.starts_with("skein ")))
            {
                let command = command.split(" > ").next().unwrap();
                parsed(command).unwrap_or_else(|error| panic!("{words}: '{command}': {error:?}"));
            }
        }
    }

    #[test]
    fn a_row_is_there_once() {
        let mut words: Vec<&str> = TABLE.iter().map(|(words, _)| *words).collect();
        words.sort_unstable();
        let all = words.len();
        words.dedup();
        assert_eq!(words.len(), all);
    }
}
