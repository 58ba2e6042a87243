//! Builds a page in Prometheus' text format from values that were read for one scrape.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub type Labels = Vec<(&'static str, String)>;

pub fn labels<const N: usize>(pairs: [(&'static str, &str); N]) -> Labels {
    pairs.map(|(name, value)| (name, value.into())).into()
}

#[derive(Default)]
pub struct Page(pub Registry);

impl Page {
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        let gauge = Gauge::<f64, AtomicU64>::default();
        gauge.set(value);
        self.0.register(name, help, gauge);
    }

    /// A name that ends with `_total` is a counter, and any other a gauge.
    pub fn add(&mut self, name: &str, help: &str, rows: impl IntoIterator<Item = (Labels, f64)>) {
        if let Some(name) = name.strip_suffix("_total") {
            let family = Family::<Labels, Counter<f64, AtomicU64>>::default();
            for (labels, value) in rows {
                family.get_or_create(&labels).inc_by(value);
            }
            self.0.register(name, help, family);
        } else {
            let family = Family::<Labels, Gauge<f64, AtomicU64>>::default();
            for (labels, value) in rows {
                family.get_or_create(&labels).inc_by(value);
            }
            self.0.register(name, help, family);
        }
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = prometheus_client::encoding::prometheus_text::encode(&mut text, &self.0);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped_and_equal_labels_add_up() {
        let mut page = Page::default();
        page.add("a_total", "A", [1.0, 2.5].map(|value| (labels([("image", "x\"\ny")]), value)));
        assert!(
            page.text().contains("# TYPE a_total counter\na_total{image=\"x\\\"\\ny\"} 3.5\n"),
            "{}",
            page.text()
        );
    }
}
