"""sinfo: lists partitions and nodes. Each function that takes a NodeGroup formats one column."""

import os
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import hostlist, values
from taskd.integrations.slurm.connection import connect
from taskd.integrations.slurm.machines import (
    ALLOCATED,
    DEFAULT_PARTITION,
    IDLE,
    MIXED,
    Partition,
    SlurmNode,
    list_partitions,
    list_slurm_nodes,
)
from taskd.integrations.slurm.parser import Command, Option, OptionValues, flag, text_option
from taskd.integrations.slurm.table import Column, Layout, sorted_rows

DEFAULT_FORMAT = "%12P %.5a %.10l %.6D %.6t %N"
LONG_FORMAT = "%12P %.5a %.10l %.6D %.11T %.5c %.8m %12G %N"
NODE_FORMAT = "%16N %.6D %12P %t"
LONG_NODE_FORMAT = "%16N %.6D %12P %.11T %.5c %.8m %12G %E"
SUMMARY_FORMAT = "%12P %.5a %.10l %.16F %N"
REASONS_FORMAT = "%40E %N"


class NodeGroup(NamedTuple):
    """Nodes of a partition that share one row because they match in every column except AGGREGATE_COLUMNS."""

    partition: Partition
    nodes: list[SlurmNode]

    @property
    def first(self) -> SlurmNode:
        """The node that represents the group, or a placeholder if the group is empty."""
        return self.nodes[0] if self.nodes else NO_NODE


NO_NODE = SlurmNode("", IDLE._replace(code="n/a", name="n/a"), "", 0, 0, 0, 0, None, None, "(null)", "(null)", [])


def partition_with_star(group: NodeGroup) -> str:
    """Return the partition name, with a * if it is the default partition."""
    return f"{DEFAULT_PARTITION}*" if group.partition.name == DEFAULT_PARTITION else group.partition.name


def partition_name(group: NodeGroup) -> str:
    return group.partition.name


def availability(group: NodeGroup) -> str:
    return "up" if group.partition.is_up else "down"


def time_limit(group: NodeGroup) -> str:
    """Partitions have no time limit in taskd."""
    return "infinite"


def host_name(group: NodeGroup) -> str:
    return group.first.name


def state_code(group: NodeGroup) -> str:
    return group.first.state.code


def state_name(group: NodeGroup) -> str:
    return group.first.state.name


def reason(group: NodeGroup) -> str:
    return group.first.reason or "none"


def cpus(group: NodeGroup) -> str:
    return str(group.first.cpus)


def cpu_load(group: NodeGroup) -> str:
    return "N/A" if group.first.cpu_load is None else f"{group.first.cpu_load:.2f}"


def memory(group: NodeGroup) -> str:
    return str(group.first.memory)


def memory_used(group: NodeGroup) -> str:
    return str(group.first.memory_used)


def memory_free(group: NodeGroup) -> str:
    return "N/A" if group.first.memory_free is None else str(group.first.memory_free)


def gres(group: NodeGroup) -> str:
    return group.first.gres


def gres_used(group: NodeGroup) -> str:
    return group.first.gres_used


def features(group: NodeGroup) -> str:
    return ",".join(group.first.features) or "(null)"


def node_list(group: NodeGroup) -> str:
    return hostlist.compress(node.name for node in group.nodes)


def node_count(group: NodeGroup) -> str:
    return str(len(group.nodes))


def node_counts(group: NodeGroup) -> str:
    """Format the node counts as allocated/idle/other/total."""
    allocated = sum(node.state in (MIXED, ALLOCATED) for node in group.nodes)
    idle = sum(node.state is IDLE for node in group.nodes)
    return f"{allocated}/{idle}/{len(group.nodes) - allocated - idle}/{len(group.nodes)}"


def allocated_and_idle(group: NodeGroup) -> str:
    """Format the node counts as allocated/idle, such as 3/5."""
    return node_counts(group).rsplit("/", 2)[0]


def cpu_counts(group: NodeGroup) -> str:
    """Format the CPU counts as allocated/idle/other/total."""
    total = sum(node.cpus for node in group.nodes)
    allocated = sum(node.cpus_used for node in group.nodes)
    idle = sum(node.cpus - node.cpus_used for node in group.nodes if not node.reason)
    return f"{allocated}/{idle}/{total - allocated - idle}/{total}"


AGGREGATE_COLUMNS = (node_list, node_count, node_counts, allocated_and_idle, cpu_counts)
COLUMNS: list[Column[NodeGroup]] = [
    Column("P", ["Partition"], "PARTITION", partition_with_star),
    Column("R", ["PartitionName"], "PARTITION", partition_name),
    Column("a", ["Available"], "AVAIL", availability),
    Column("l", ["Time"], "TIMELIMIT", time_limit),
    Column("N", ["NodeList"], "NODELIST", node_list),
    Column("n", ["NodeHost"], "HOSTNAMES", host_name),
    Column("D", ["Nodes"], "NODES", node_count),
    Column("F", ["NodeAIOT"], "NODES(A/I/O/T)", node_counts),
    Column("A", ["NodeAI"], "NODES(A/I)", allocated_and_idle),
    Column("t", ["StateCompact"], "STATE", state_code),
    Column("T", ["StateLong"], "STATE", state_name),
    Column("E", ["Reason"], "REASON", reason),
    Column("c", ["CPUs"], "CPUS", cpus),
    Column("C", ["CPUsState"], "CPUS(A/I/O/T)", cpu_counts),
    Column("O", ["CPUsLoad"], "CPU_LOAD", cpu_load),
    Column("m", ["Memory"], "MEMORY", memory),
    Column("e", ["FreeMem"], "FREE_MEM", memory_free),
    Column("G", ["Gres"], "GRES", gres),
    Column("f", ["Features"], "AVAIL_FEATURES", features),
    Column("b", ["features_act"], "ACTIVE_FEATURES", features),
    Column("", ["AllocMem"], "ALLOCMEM", memory_used),
    Column("", ["GresUsed"], "GRES_USED", gres_used),
]

PARTITION = Option(
    "partition", "p", read=values.split_commas, value="LIST", variable="SINFO_PARTITION", help="Only these partitions."
)
NODES = Option("nodes", "n", read=hostlist.expand, value="HOSTS", help="Only these machines.")
STATES = Option(
    "states", "t", read=values.split_commas, value="STATES", help="Only machines in these states: idle,mix."
)
NODE = flag("Node", "N", help="Print one line per machine.")
LONG = flag("long", "l", help="Show more columns.")
SUMMARIZE = flag("summarize", "s", help="Print one line per partition.")
LIST_REASONS = flag("list-reasons", "R", help="List the machines that are not accepting jobs, and why.")
FORMAT = text_option("format", "o", value="FORMAT", variable="SINFO_FORMAT", help="Columns by letter: '%N %c %m %G'.")
FORMAT_BY_NAMES = text_option("Format", "O", value="NAMES", help="Columns by name: NodeList,Gres,GresUsed.")
SORT = text_option("sort", "S", value="LETTERS", variable="SINFO_SORT", help="Sort by these columns: P,-c.")
NOHEADER = flag("noheader", "h", help="Omit the header.")

COMMAND = Command(
    "sinfo",
    "",
    "List partitions and machines. A partition is a queue and includes all machines.",
    [
        *(PARTITION, NODES, STATES, NODE, LONG, SUMMARIZE, LIST_REASONS, FORMAT, FORMAT_BY_NAMES, SORT, NOHEADER),
        text_option("iterate", "i", rejection="run watch sinfo"),
        flag("json", rejection="run taskd node list --json"),
        text_option("clusters", "M"),
        flag("all", "a"),
        flag("exact", "e"),
        flag("local"),
        flag("noconvert"),
    ],
)


def run(arguments: Sequence[str]) -> int:
    """Print one line per group of identical nodes in each partition. Return the exit code."""
    cli_options, positionals = COMMAND.parse(arguments)
    if positionals:
        raise InvalidRequest(f"{positionals[0]} is not an option: see sinfo --help")
    options = COMMAND.from_environment(os.environ, cli_options)
    options.update(cli_options, [[FORMAT, FORMAT_BY_NAMES, LONG, SUMMARIZE, LIST_REASONS]])
    layout = _layout(options)
    with connect() as transport:
        known = {partition.name: partition for partition in list_partitions(transport)}
        selected_nodes = [node for node in list_slurm_nodes(transport) if _matches_filters(node, options)]
    # Any name is valid, because queues are created implicitly on first use.
    shown_partitions = [known.get(name, Partition(name, is_up=True)) for name in options.get(PARTITION) or known]
    groups = _group_nodes(shown_partitions, selected_nodes, layout, is_by_node=bool(options.get(NODE)))
    if not options.get(NOHEADER):
        if options.get(LONG):
            print(time.ctime())
        print(layout.header())
    if not selected_nodes and any(option in options for option in (NODE, NODES, STATES, LIST_REASONS)):
        return 0
    for group in sorted_rows(groups, options.text(SORT), COLUMNS):
        print(layout.line(group))
    return 0


def _layout(options: OptionValues) -> Layout[NodeGroup]:
    if FORMAT_BY_NAMES in options:
        return Layout.by_names(options.text(FORMAT_BY_NAMES), COLUMNS)
    return Layout.by_letters(options.text(FORMAT) or _default_format(options), COLUMNS)


def _default_format(options: OptionValues) -> str:
    if options.get(LIST_REASONS):
        return REASONS_FORMAT
    if options.get(SUMMARIZE):
        return SUMMARY_FORMAT
    if options.get(NODE):
        return LONG_NODE_FORMAT if options.get(LONG) else NODE_FORMAT
    return LONG_FORMAT if options.get(LONG) else DEFAULT_FORMAT


def _matches_filters(node: SlurmNode, options: OptionValues) -> bool:
    """Whether a node passes the --list-reasons, --nodes and --states filters."""
    if options.get(LIST_REASONS) and not node.reason:
        return False
    names = options.get(NODES)
    if names and node.name not in names:
        return False
    # A state is a (code, name) pair, and either may be specified. Without --states, every node matches.
    requested_states = options.get(STATES) or node.state
    return any(state.lower() in node.state for state in requested_states)


def _group_nodes(
    shown_partitions: Iterable[Partition],
    selected_nodes: Sequence[SlurmNode],
    layout: Layout[NodeGroup],
    *,
    is_by_node: bool,
) -> list[NodeGroup]:
    """Group each partition's nodes into table rows.

    Unless `is_by_node`, nodes share a row if they match in every column of the layout except AGGREGATE_COLUMNS. If
    there are no nodes, each partition gets one empty group.
    """
    groups: dict[tuple[str, ...], NodeGroup] = {}
    for partition in shown_partitions:
        for members in [[node] for node in selected_nodes] or [[]]:
            single = NodeGroup(partition, members)
            key = tuple(column.text(single) for column in layout.columns if column.text not in AGGREGATE_COLUMNS)
            group = groups.setdefault((*key, single.first.name) if is_by_node else key, NodeGroup(partition, []))
            group.nodes.extend(node for node in members if node not in group.nodes)
    return list(groups.values())
