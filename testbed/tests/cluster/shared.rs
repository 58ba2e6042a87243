//! Runs many short test cases on one cluster, because creating a cluster takes longer than most of them.
//!
//! Each case uses its own object names, leaves the cluster as it found it, injects no faults and measures no time.

use std::thread::Builder;

use parking_lot::Mutex;

use crate::world::World;
use crate::{
    api, applications, builds, cli_compatibility, container_lifecycle, containers, create, distribution,
    image_commands, images, interactive_commands, kubectl_streams, node, pod_lifecycle, ports, probes,
    registry, rollouts, secrets, services, stateful_and_daemon_sets, store_stream, volumes, watch, workloads,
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
        applications::six_applications_run_as_their_authors_mean_them,
        applications::a_database_keeps_its_entries_and_is_copied_by_night,
        applications::a_collector_runs_on_every_machine,
        crate::kubectl_works_unmodified,
        workloads::a_cron_job_runs_every_minute_and_when_somebody_asks,
        kubectl_streams::kubectl_streams_reach_processes_on_another_node,
        kubectl_streams::kubectl_forwards_ports_to_a_pods_localhost_on_another_node,
        crate::stream_endings::a_command_gets_all_input_of_a_client_that_has_left,
        crate::stream_endings::a_client_that_half_closes_and_reads_late_gets_all_output,
        crate::stream_endings::a_copy_completes_after_its_client_has_left,
        crate::stream_endings::a_terminal_is_hung_up_after_its_last_input,
        crate::stream_endings::a_container_gets_all_input_of_an_attached_client_that_has_left,
        crate::stream_endings::a_forwarded_connection_delivers_everything_whichever_side_ends_first,
        api::a_body_that_is_too_long_is_refused_with_a_reason_and_its_connection_goes_on,
        probes::a_rolling_update_waits_for_readiness,
        watch::a_watch_begins_with_what_there_is_page_by_page_and_no_change_is_lost_between,
        crate::services_names_and_node_ports_answer_from_everywhere,
        crate::jobs_run_to_their_end_and_logs_and_exec_reach_across_hosts,
        crate::bad_input_is_answered_with_what_to_do,
        api::unknown_fields_are_warned_of_or_refused_as_asked_and_wrong_types_named,
        api::duplicates_conflicts_and_broken_documents_are_named_and_change_nothing,
        api::who_shows_no_certificate_of_the_cluster_is_told_unauthorized,
        api::the_socket_is_for_root_alone,
        api::pages_of_a_list_show_one_moment_whichever_agent_is_asked,
        container_lifecycle::a_created_container_holds_no_port_and_runs_only_when_started,
        container_lifecycle::a_health_check_sets_the_status_and_writes_only_its_changes,
        container_lifecycle::a_paused_container_is_frozen_until_it_is_resumed_or_stopped,
        containers::docker_s_words_run_stop_start_and_remove_containers,
        containers::docker_s_words_and_output_pass_unchanged,
        containers::docker_s_run_ends_with_the_reason_where_nothing_can_run,
        containers::docker_s_restarts_and_stops_come_to_an_end,
        containers::docker_s_volumes_begin_with_the_images_files_and_prune_spares_claims,
        crate::container_requests::concurrent_requests_get_distinct_ports_and_names,
        crate::container_requests::a_renamed_container_frees_its_name,
        crate::container_requests::the_create_route_takes_dockers_request,
        crate::container_requests::rm_asks_on_a_terminal_before_it_reaches_other_nodes,
        crate::k3s::dns_has_nodes_custom_records_and_forwarders,
        crate::k3s::a_ca_issuer_signs_with_an_existing_key_and_explains_failures,
        crate::build_contexts::contexts_come_from_git_archives_and_names,
        crate::docker_api::a_container_is_run_through_the_socket_of_its_node,
        crate::docker_api::errors_have_dockers_form,
        builds::what_one_machine_builds_the_others_run_and_find_in_the_cache,
        builds::a_build_that_fails_names_its_line_and_reaches_nothing_of_the_machine,
        builds::a_commit_holds_what_its_container_changed_and_nothing_more,
        create::kubectl_creates_exposes_runs_and_deletes,
        create::what_kubectl_creates_by_words_is_what_it_creates_of_a_document,
        create::what_nothing_acts_upon_is_kept_as_it_was_applied,
        create::kubectl_auth_says_who_asks_and_what_is_allowed,
        create::a_body_that_cannot_be_read_is_answered_with_why,
        cli_compatibility::docker_style_commands_work_or_name_an_alternative,
        cli_compatibility::kubectl_style_commands_work_or_name_an_alternative,
        crate::custom_commands::commands_handle_custom_kinds,
        cli_compatibility::objects_are_found_by_name_without_a_kind,
        cli_compatibility::imperative_commands_create_expose_and_wait_for_objects,
        cli_compatibility::imperative_commands_change_existing_objects,
        crate::conformance::logs_and_hosts_files_have_the_bytes_that_clients_expect,
        crate::conformance::a_pod_that_cannot_start_says_why,
        crate::conformance::the_proxy_keeps_the_links_of_a_page_below_it,
        crate::conformance::a_volume_is_given_to_the_pods_group,
        crate::conformance::kubectl_prunes_what_is_no_longer_applied,
        crate::server_side_apply::kubectl_and_skein_migrate_from_client_side_apply,
        crate::server_side_apply::skein_reports_conflicts_and_hides_managed_fields,
        crate::server_side_apply::the_size_limit_applies_to_dry_runs_and_managed_fields_give_way,
        rollouts::a_deployment_goes_back_waits_and_starts_anew,
        crate::service_accounts::kubectl_in_a_pod_needs_only_its_token,
        crate::service_accounts::a_token_is_bound_to_its_audience_and_its_pod,
        crate::service_accounts::a_pod_starts_without_its_account_and_gets_the_token_later,
        crate::service_accounts::a_token_secret_is_filled_for_permitted_users_and_ends_with_its_account,
        secrets::a_pod_reads_secrets_as_variables_and_as_files_that_follow_their_changes,
        secrets::kubectl_makes_every_type_of_secret_and_none_that_lacks_its_keys,
        pod_lifecycle::a_container_finds_its_pod_its_services_and_its_limits,
        pod_lifecycle::a_pod_that_must_not_be_root_does_not_start_as_root_and_one_past_its_deadline_fails,
        pod_lifecycle::config_map_files_are_mounted_as_specified_and_updated,
        pod_lifecycle::containers_that_share_their_processes_signal_each_other,
        pod_lifecycle::a_container_that_keeps_failing_has_an_event,
        pod_lifecycle::a_pod_that_exceeds_its_volume_limit_is_evicted,
        pod_lifecycle::a_job_completes_regardless_of_its_sidecars,
        pod_lifecycle::an_https_probe_uses_tls,
        pod_lifecycle::hooks_run_after_the_start_and_before_the_stop,
        pod_lifecycle::a_container_restarts_when_its_image_changes,
        pod_lifecycle::the_termination_message_is_reported,
        pod_lifecycle::init_containers_finish_first_and_sidecars_keep_running,
        images::layers_that_lead_out_of_their_image_are_named_and_write_nothing,
        images::a_missing_image_is_a_reason_that_kubernetes_users_know_and_its_arrival_starts_the_pod,
        images::a_pod_gets_its_image_from_the_registry_that_it_names,
        crate::pulls::a_registry_is_asked_once_for_all_machines_and_left_alone_as_long_as_it_says,
        image_commands::docker_style_commands_push_pull_save_and_load_images,
        distribution::the_registry_keeps_to_its_specification,
        registry::what_is_pushed_to_one_machine_is_pulled_from_the_others,
        node::containers_of_a_pod_stop_together_and_those_that_do_not_listen_are_killed,
        ports::a_host_port_that_cannot_be_had_is_named_and_nothing_is_opened,
        volumes::data_outlives_its_pod_and_goes_with_its_claim,
        services::clients_keep_their_endpoints_or_stay_on_their_machine,
        services::pods_that_are_not_ready_have_names_where_their_service_says_so,
        services::kubectl_applies_a_tcp_and_a_udp_port_of_one_number,
        stateful_and_daemon_sets::pods_of_a_stateful_set_resolve_each_other_and_survive_a_bad_update,
        stateful_and_daemon_sets::a_daemon_set_runs_and_is_updated_on_every_node,
        workloads::of_two_evictions_at_once_a_budget_lets_one_through,
        workloads::a_service_without_selector_leads_where_somebody_says,
        workloads::each_pod_of_an_indexed_job_finds_its_index,
        workloads::pods_that_want_to_be_apart_have_hosts_of_their_own,
        workloads::pods_reach_the_clusters_api_by_its_name,
        workloads::what_is_applied_again_unchanged_is_not_written,
        interactive_commands::cp_port_forward_and_attach_reach_a_pod_on_another_node,
        interactive_commands::kubectl_attaches_to_the_pod_that_it_runs_and_explains_every_type,
        interactive_commands::a_node_port_reaches_host_network_pods_from_every_node,
        store_stream::every_agent_serves_the_store_stream_for_stream_keys_only,
    ];

    let expected = std::env::var(CASE).unwrap_or_default();
    let cases: Vec<_> = cases.into_iter().filter(|(name, _)| name.contains(&expected)).collect();
    assert!(!cases.is_empty(), "no case has {expected:?} in its name");

    let world = &World::of(3, "shared");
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
