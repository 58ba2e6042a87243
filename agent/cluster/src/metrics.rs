//! The counters and histograms that drivers update as they work. `agent_operations::monitor` adds what it reads at a scrape.
//!
//! They are global, because an agent is one process. No label may take a value that a client can choose freely.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

type Labels<const N: usize, V = &'static str> = [(&'static str, V); N];

pub struct Metrics {
    api_requests: Family<Labels<3, String>, Counter>,
    /// The same requests, with kube-apiserver's labels.
    kubernetes_requests: Family<Labels<4, String>, Counter>,
    /// The verb, resource and code of each series in those two, which cannot be listed.
    request_series: Mutex<Vec<[String; 3]>>,
    pub api_seconds: Family<Labels<1, String>, Histogram>,
    pub registry_requests: Family<Labels<2, String>, Counter>,
    pub write_seconds: Family<Labels<1>, Histogram>,
    pub disk_jobs: Counter,
    pub planning_seconds: Histogram,
    pub waiting_pod_starts: Gauge,
    /// By host. Replaced whenever the Ingress routes change.
    pub ingress_expiry: Family<Labels<1, String>, Gauge<f64, AtomicU64>>,
    pub active_holds: Gauge,
    holds: Family<Labels<1>, Counter>,
    hold_seconds: Counter<f64, AtomicU64>,
}

fn seconds_histogram() -> Histogram {
    Histogram::new([0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0])
}

pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    api_requests: Family::default(),
    kubernetes_requests: Family::default(),
    request_series: Mutex::default(),
    api_seconds: Family::new_with_constructor(seconds_histogram),
    registry_requests: Family::default(),
    write_seconds: Family::new_with_constructor(seconds_histogram),
    disk_jobs: Counter::default(),
    planning_seconds: seconds_histogram(),
    waiting_pod_starts: Gauge::default(),
    ingress_expiry: Family::default(),
    active_holds: Gauge::default(),
    holds: Family::default(),
    hold_seconds: Counter::default(),
});

impl Metrics {
    /// `verb` and `resource` are those of RBAC.
    pub fn count_api_request(&self, verb: &str, resource: &str, code: &str) {
        let earlier_requests = self.api_requests.get_or_create(&request_labels(verb, resource, code)).inc();
        self.kubernetes_requests.get_or_create(&kubernetes_labels(verb, resource, code)).inc();

        if earlier_requests == 0 {
            self.request_series.lock().push([verb, resource, code].map(String::from));
        }
    }

    /// Ends the series of a resource and of its subresources.
    pub fn forget_resource(&self, plural: &str) {
        let mut series = self.request_series.lock();
        let ended = series.extract_if(.., |[_, resource, _]| resource.split('/').next() == Some(plural));

        for [verb, resource, code] in ended {
            self.api_requests.remove(&request_labels(&verb, &resource, &code));
            self.kubernetes_requests.remove(&kubernetes_labels(&verb, &resource, &code));
        }
    }

    /// Counts a period in which the clients of a Service had to wait.
    pub fn count_hold(&self, duration: Duration, is_replaced: bool) {
        self.holds.get_or_create(&hold_labels(is_replaced)).inc();
        self.hold_seconds.inc_by(duration.as_secs_f64());
    }

    pub fn register(&self, registry: &mut Registry) {
        registry.register("skein_api_requests", "API requests", self.api_requests.clone());
        registry.register("apiserver_request", "API requests", self.kubernetes_requests.clone());

        let help = "Time until the API begins its response";
        registry.register("skein_api_request_duration_seconds", help, self.api_seconds.clone());
        registry.register("skein_registry_requests", "Registry requests", self.registry_requests.clone());

        let help = "Time until this node's writes are committed or fail";
        registry.register("skein_raft_write_duration_seconds", help, self.write_seconds.clone());

        let help = "Synced writes of this node's log, and steps of its snapshots";
        registry.register("skein_raft_disk_writes", help, self.disk_jobs.clone());

        let help = "Duration of one pass of the controllers and the scheduler";
        registry.register("skein_scheduler_pass_duration_seconds", help, self.planning_seconds.clone());

        let help = "Sandboxes and containers that wait for their turn to be created";
        registry.register("skein_pod_starts_waiting", help, self.waiting_pod_starts.clone());

        let help = "When an Ingress host's certificate expires";
        registry.register(
            "skein_ingress_certificate_expiry_timestamp_seconds",
            help,
            self.ingress_expiry.clone(),
        );

        self.register_holds(registry);
    }

    fn register_holds(&self, registry: &mut Registry) {
        // A series that appears with its first event shows no increase.
        for is_replaced in [true, false] {
            self.holds.get_or_create(&hold_labels(is_replaced)).get();
        }

        let help = "Services whose clients wait for a replacement";
        registry.register("skein_service_holds_active", help, self.active_holds.clone());

        let help = "Periods in which the clients of a Service waited";
        registry.register("skein_service_holds", help, self.holds.clone());
        registry.register("skein_service_hold_seconds", "Length of those periods", self.hold_seconds.clone());
    }
}

fn hold_labels(is_replaced: bool) -> Labels<1> {
    [("outcome", if is_replaced { "replaced" } else { "unreplaced" })]
}

fn request_labels(verb: &str, resource: &str, code: &str) -> Labels<3, String> {
    [("verb", verb.into()), ("resource", resource.into()), ("code", code.into())]
}

fn kubernetes_labels(verb: &str, resource: &str, code: &str) -> Labels<4, String> {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let method = match verb {
        "create" => "POST".into(),
        "update" => "PUT".into(),
        "deletecollection" => "DELETE".into(),
        _ => verb.to_uppercase(),
    };

    [
        ("verb", method),
        ("resource", resource.into()),
        ("subresource", subresource.into()),
        ("code", code.into()),
    ]
}
