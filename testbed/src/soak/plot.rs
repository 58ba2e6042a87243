//! Draws a soak's resources as one HTML page, with a chart for each resource and a line for each node.

use std::collections::BTreeMap;
use std::time::Duration;

use scenario::report::timeline::escape;

use super::Series;
use super::trend::Sample;

const WIDTH: f64 = 320.0;
const HEIGHT: f64 = 90.0;
const COLORS: [&str; 3] = ["#0072b2", "#d55e00", "#009e73"];

const HEAD: &str = "<!doctype html><meta charset=utf-8><title>skein soak</title><style>\
    body { font: 13px sans-serif } \
    figure { display: inline-block; width: 320px; margin: 12px; overflow-wrap: anywhere } \
    svg { background: #f4f4f4; overflow: visible; fill: none; margin-top: 4px }</style>";

pub fn page(series: &Series, duration: Duration) -> String {
    let mut changing = String::new();
    let mut constant = String::new();

    for (resource, samples_by_node) in series {
        let is_constant =
            |samples: &Vec<Sample>| samples.windows(2).all(|pair| pair[0].amount == pair[1].amount);
        let section = if samples_by_node.values().all(is_constant) { &mut constant } else { &mut changing };
        section.push_str(&chart(&resource.to_string(), samples_by_node, duration));
    }

    let minutes = duration.as_secs().div_ceil(60);
    format!("{HEAD}<h1>Resources over {minutes} minutes</h1>\n{changing}<h2>Unchanged</h2>\n{constant}")
}

/// The same data, separated by tabs.
pub fn table(series: &Series) -> String {
    let mut text = String::from("resource\tnode\tseconds\tamount\n");

    for (resource, samples_by_node) in series {
        for (node, samples) in samples_by_node {
            for Sample { elapsed, amount } in samples {
                text += &format!("{resource}\t{node}\t{}\t{amount}\n", elapsed.as_secs());
            }
        }
    }

    text
}

fn chart(title: &str, samples_by_node: &BTreeMap<String, Vec<Sample>>, duration: Duration) -> String {
    let peak = samples_by_node.values().flatten().map(|sample| sample.amount).max().unwrap_or(0).max(1);
    let point = |sample: &Sample| {
        let x = WIDTH * sample.elapsed.div_duration_f64(duration).min(1.0);
        let y = HEIGHT * (1.0 - sample.amount as f64 / peak as f64);
        format!("{x:.1},{y:.1} ")
    };

    let mut lines = String::new();
    let mut legend = String::new();
    for ((node, samples), color) in samples_by_node.iter().zip(COLORS.iter().cycle()) {
        let points: String = samples.iter().map(point).collect();
        lines += &format!("<polyline stroke='{color}' points='{points}'/>");

        let last = samples.last().map_or(0, |sample| sample.amount);
        legend += &format!("<span style='color: {color}'>{}: {last}</span> ", escape(node));
    }

    let title = escape(title);
    format!(
        "<figure><b>{title}</b>, 0 to {peak}<svg width={WIDTH} height={HEIGHT}>{lines}</svg>{legend}</figure>\n"
    )
}
