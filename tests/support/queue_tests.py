"""Divides the slow tests between `make test-daemons`, which is part of the queue gate, and `make test-slow`.

A test belongs to the gate unless it is listed here, so that a new test of the service queue cannot be forgotten. To
include single tests of a listed file, mark them `queue`.
"""

from fnmatch import fnmatch

# Patterns below tests/, by the subject that keeps these tests out of the gate.
OUTSIDE_QUEUE = {
    "commands": [
        "attacks/test_command_line.py",
        "attacks/test_hostile_processes.py",
        "attacks/test_output_limit.py",
        "attacks/test_submitters.py",
        "attacks/test_tasks.py",
        "e2e/advice/test_command_advice.py",
        "e2e/test_advice.py",
        "e2e/test_bash_parity.py",
        "e2e/test_broken_workers.py",
        "e2e/test_interactive.py",
        "e2e/test_missing_prerequisites.py",
        "e2e/test_quoting.py",
        "e2e/test_restarts.py",
        "e2e/test_returning_worker.py",
        "e2e/test_termination.py",
        "worker/runner/test_output.py",
        "worker/supervisor/*",
    ],
    "files": [
        "daemon/test_year_simulation.py",
        "e2e/test_corrupt_files.py",
        "e2e/test_cut_through.py",
        "e2e/test_data_in_parts.py",
        "e2e/test_delivery.py",
        "e2e/test_disk_pressure.py",
        "e2e/test_fetch_backups.py",
        "e2e/test_file*",
        "e2e/test_large_files.py",
        "e2e/test_low_disk_space.py",
        "e2e/test_overlap.py",
        "e2e/test_partial_failures.py",
        "e2e/test_per_task_files.py",
        "e2e/test_result_retention.py",
        "e2e/test_retained_directories.py",
        "e2e/test_rsync_parity.py",
        "e2e/test_sent_files.py",
        "e2e/test_transfer_failover.py",
        "files/*",
    ],
    "resume": [
        "daemon/test_snapshot_pruning.py",
        "e2e/test_preemption.py",
        "e2e/test_retry_and_resume.py",
        "e2e/test_snapshot*",
    ],
    "sweeps": [
        "client/test_grid.py",
        "e2e/test_curves.py",
        "e2e/test_grids.py",
        "e2e/test_sweep_histories.py",
        "e2e/test_tutorial.py",
    ],
    "Python functions": [
        "attacks/test_handlers.py",
        "client/handler/*",
        "e2e/advice/test_api_advice.py",
        "e2e/test_applications.py",
        "e2e/test_executor*",
        "e2e/test_python_tasks.py",
        "worker/runner/test_handlers_*",
        "worker/runner/test_python.py",
    ],
    "projects": ["projects/*"],
    "Slurm": ["e2e/advice/test_slurm_advice.py", "e2e/test_sbatch_advice.py", "e2e/test_slurm*"],
    "GPUs": ["e2e/test_devices.py", "e2e/test_gpu_faults.py"],
    "notifications": ["e2e/advice/test_notification_advice.py", "e2e/test_notifications.py"],
    "setting up a cluster": [
        "e2e/test_cluster_name.py",
        "e2e/test_default_socket.py",
        "e2e/test_discovery.py",
        "e2e/test_key_rotation.py",
        "e2e/test_lost_state.py",
        "e2e/test_problems.py",
        "e2e/test_remote.py",
        "e2e/test_rolling_upgrade.py",
    ],
    "installation": [
        "attacks/test_config_file.py",
        "attacks/test_editable_packages.py",
        "e2e/advice/test_machine_advice.py",
        "e2e/test_external_changes.py",
        "e2e/test_hanging_paths.py",
        "install/*",
        "packaging/*",
    ],
}


def is_queue_test(path):
    """Whether a change to the service queue can break the tests in this file, whose path is relative to tests/."""
    return not any(fnmatch(path, pattern) for patterns in OUTSIDE_QUEUE.values() for pattern in patterns)
