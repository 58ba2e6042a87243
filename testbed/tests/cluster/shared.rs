//! Runs many short test cases on one cluster, because creating a cluster takes longer than most of them.
//!
//! Each case uses its own object names, leaves the cluster as it found it, injects no faults and measures no time.

use std::thread::Builder;

use parking_lot::Mutex;

use crate::api::{create, kubectl_streams, requests, store_stream, watch};
use crate::cli::{compatibility, interactive_commands};
use crate::docker::{containers, lifecycle};
use crate::images::{builds, commands, distribution, loading, registry};
use crate::network::{ports, services};
use crate::security::secrets;
use crate::storage::volumes;
use crate::support::world::World;
use crate::workloads::{
    applications, controller_effects, node_resources, pod_lifecycle, probes, rollouts,
    stateful_and_daemon_sets,
};

/// Only cases with this in their names.
const CASE: &str = "SKEIN_TEST_CASE";
const AT_ONCE: usize = 4;

/// Functions with their names.
macro_rules! cases {
    ($($case:path),* $(,)?) => { [$((stringify!($case), $case as fn(&World))),*] };
}

#[test]
fn cases_that_share_a_cluster_pass_beside_each_other() {
    let cases = cases![
        // The longest first.
        applications::six_applications_run_unmodified,
        applications::database_keeps_its_entries_and_is_backed_up,
        applications::collector_runs_on_every_node,
        crate::kubectl_works_unmodified,
        controller_effects::cron_job_runs_on_schedule_and_on_request,
        kubectl_streams::kubectl_exec_and_cp_cross_nodes,
        kubectl_streams::kubectl_port_forward_reaches_pod_localhost,
        crate::api::stream_endings::exec_gets_all_input_after_a_disconnect,
        crate::api::stream_endings::half_closed_client_gets_all_output,
        crate::api::stream_endings::copy_completes_after_a_disconnect,
        crate::api::stream_endings::terminal_hangs_up_after_its_last_input,
        crate::api::stream_endings::attach_gets_all_input_after_a_disconnect,
        crate::api::stream_endings::port_forward_delivers_all_in_any_close_order,
        requests::oversized_body_is_refused_and_connection_kept,
        probes::rolling_update_waits_for_readiness,
        watch::initial_events_are_paged_without_losing_changes,
        crate::service_names_and_node_ports_work_everywhere,
        crate::jobs_logs_and_exec_work_across_nodes,
        crate::bad_input_errors_name_the_remedy,
        requests::unknown_fields_follow_field_validation,
        requests::conflicts_and_invalid_documents_change_nothing,
        requests::unauthenticated_clients_get_401,
        requests::agent_socket_is_for_root_only,
        requests::pagination_is_consistent_across_agents,
        lifecycle::created_container_holds_no_port_until_started,
        lifecycle::health_check_writes_only_status_changes,
        lifecycle::paused_container_is_frozen,
        containers::run_stop_start_and_remove,
        containers::arguments_and_output_pass_unchanged,
        containers::run_reports_why_it_cannot_start,
        containers::restarts_and_stops_terminate,
        containers::volumes_are_populated_and_prune_spares_claims,
        crate::docker::requests::concurrent_requests_get_distinct_ports_and_names,
        crate::docker::requests::renamed_container_frees_its_name,
        crate::docker::requests::create_route_accepts_dockers_request,
        crate::docker::requests::rm_asks_before_it_reaches_other_nodes,
        crate::network::k3s::dns_has_nodes_records_and_forwarders,
        crate::network::k3s::ca_issuer_signs_with_an_existing_key,
        crate::images::build_contexts::build_contexts_come_from_git_archives_and_names,
        crate::docker::engine_api::container_runs_through_its_nodes_socket,
        crate::docker::engine_api::errors_have_dockers_format,
        builds::build_and_cache_are_shared_between_nodes,
        builds::failed_build_names_its_line_and_is_confined,
        builds::commit_holds_only_the_containers_changes,
        create::kubectl_creates_exposes_runs_and_deletes,
        create::create_with_flags_equals_create_from_manifest,
        create::unused_kinds_are_stored_as_applied,
        create::kubectl_auth_reports_identity_and_rights,
        create::undecodable_body_is_rejected_with_a_reason,
        compatibility::docker_commands_work_or_name_an_alternative,
        compatibility::kubectl_commands_work_or_name_an_alternative,
        crate::cli::custom_commands::commands_handle_custom_kinds,
        compatibility::objects_are_found_without_a_kind,
        compatibility::imperative_commands_create_and_wait,
        compatibility::imperative_commands_change_existing_objects,
        crate::api::conformance::logs_and_hosts_file_match_kubernetes,
        crate::api::conformance::config_error_is_reported_in_pod_status,
        crate::api::conformance::proxy_rewrites_links,
        crate::api::conformance::fs_group_owns_the_volume,
        crate::api::conformance::kubectl_apply_prunes,
        crate::api::server_side_apply::client_side_apply_migrates_to_server_side,
        crate::api::server_side_apply::conflicts_are_reported_and_managed_fields_hidden,
        crate::api::server_side_apply::size_limit_covers_dry_runs_and_managed_fields,
        rollouts::rollout_undo_pause_and_restart,
        crate::security::service_accounts::kubectl_in_a_pod_needs_only_its_token,
        crate::security::service_accounts::token_is_bound_to_its_audience_and_pod,
        crate::security::service_accounts::pod_gets_its_token_once_the_account_exists,
        crate::security::service_accounts::token_secret_is_filled_and_ends_with_its_account,
        secrets::secrets_reach_pods_as_variables_and_files,
        secrets::kubectl_creates_and_validates_secrets,
        pod_lifecycle::environment_has_services_fields_and_limits,
        pod_lifecycle::run_as_non_root_and_deadline_are_enforced,
        pod_lifecycle::config_map_files_are_mounted_and_updated,
        pod_lifecycle::shared_process_namespace_allows_signals,
        pod_lifecycle::crash_loop_has_an_event,
        pod_lifecycle::pod_above_its_volume_limit_is_evicted,
        pod_lifecycle::job_completes_despite_its_sidecars,
        pod_lifecycle::https_probe_uses_tls,
        pod_lifecycle::hooks_run_after_start_and_before_stop,
        pod_lifecycle::container_restarts_when_its_image_changes,
        pod_lifecycle::termination_message_is_reported,
        pod_lifecycle::init_containers_finish_and_sidecars_keep_running,
        loading::layer_that_escapes_its_root_writes_nothing,
        loading::missing_image_backs_off_until_loaded,
        loading::pods_pull_from_the_registry_they_name,
        crate::images::pulls::pulls_are_shared_and_honor_retry_after,
        commands::push_pull_save_and_load_follow_docker,
        distribution::registry_follows_the_distribution_spec,
        registry::registry_works_with_real_clients,
        node_resources::containers_stop_together_or_are_killed,
        ports::unavailable_host_port_is_reported,
        volumes::volume_outlives_its_pod_and_ends_with_its_claim,
        services::session_affinity_and_local_traffic_policy,
        services::unready_pods_resolve_only_if_published,
        services::kubectl_applies_tcp_and_udp_on_one_port,
        stateful_and_daemon_sets::stateful_set_resolves_peers_and_rolls_back,
        stateful_and_daemon_sets::daemon_set_runs_and_updates_on_every_node,
        controller_effects::budget_admits_one_of_two_concurrent_evictions,
        controller_effects::service_without_selector_uses_manual_endpoints,
        controller_effects::indexed_job_pods_know_their_index,
        controller_effects::anti_affinity_places_one_pod_per_node,
        controller_effects::pods_reach_the_api_by_its_service_name,
        controller_effects::unchanged_apply_writes_nothing,
        interactive_commands::cp_port_forward_and_attach_cross_nodes,
        interactive_commands::kubectl_run_debug_and_explain,
        interactive_commands::node_port_reaches_host_network_pods,
        store_stream::store_stream_serves_only_stream_keys,
    ];

    let expected = std::env::var(CASE).unwrap_or_default();
    let cases: Vec<_> = cases.into_iter().filter(|(name, _)| name.contains(&expected)).collect();
    assert!(!cases.is_empty(), "no case has {expected:?} in its name");

    let world = &World::cluster(3, "shared");
    world.write_kubeconfig();

    let left = Mutex::new(cases.into_iter());
    let failed = Mutex::new(Vec::new());

    let next = || left.lock().next();
    testbed::clock::threads(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some((name, case)) = next() {
                    let started = testbed::clock::now();
                    // A thread of its own: its name stands before the message of a panic.
                    let thread = Builder::new().name(name.into()).spawn_scoped(scope, move || case(world));
                    if thread.unwrap().join().is_err() {
                        failed.lock().push(name);
                    }

                    eprintln!("{name}: {:.1} s", started.elapsed().as_secs_f64());
                }
            });
        }
    });

    let failed = failed.into_inner();
    assert!(failed.is_empty(), "failed, each with its message above:\n{}", failed.join("\n"));
}
