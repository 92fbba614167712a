"""taskd explain: why a task is waiting, or how it finished."""

import time

import click

from taskd.cli.output import instant_text, plural, print_json, print_table, sanitize, short, state_text
from taskd.cli.problems import print_problems
from taskd.cli.selection import for_each_selected_task, id_argument
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import is_array
from taskd.schema.tasks import Explanation, NodeFit
from taskd.util.formats.natural_order import natural_key

REASONS_WITH_POSITION = ("ArrayTasks", "Priority", "Resources")  # Their text already includes the queue position.


@click.command("explain", epilog="\b\nExample:\n  taskd explain last")
@id_argument
@click.option("--json", "as_json", is_flag=True, help="Print JSON; `reason` is one of a fixed set of codes.")
@pass_session
@for_each_selected_task
def explain(session: Session, task_id: str, as_json: bool) -> None:
    """Explain why a task is waiting, and what each machine is missing to run it."""
    explanation = session.read(endpoints.explain(task_id), Explanation)
    if as_json:
        print_json(explanation)
        return
    is_unfinished_array = is_array(explanation.id) and explanation.state in ("queued", "running")
    is_held_by_array = explanation.reason == "ArrayTasks"
    text = sanitize(explanation.text)
    name = task_id if "." in task_id else short(explanation.id)
    kind = "sweep" if is_array(explanation.id) else "task"
    if explanation.reason == "Ended":
        click.echo(f"{kind} {name}: {text}")
    else:
        state = "" if is_unfinished_array else f" is {state_text(explanation.state)}"
        reason = "" if is_held_by_array else f" ({explanation.reason})"
        click.echo(f"{kind} {name}{state}: {text}{reason}")
    if is_unfinished_array:
        click.echo(f"taskd explain {name}.N shows why task N is waiting")
    if explanation.position and explanation.reason not in REASONS_WITH_POSITION:
        click.echo(f"{plural(explanation.position, 'task')} {'comes' if explanation.position == 1 else 'come'} first")
    if explanation.until is not None:
        click.echo(f"until {instant_text(explanation.until)}")
    if explanation.nodes:
        _print_workers(explanation)
    if problems := explanation.problems:
        click.echo("\nCluster problems:")
        print_problems(problems, time.time())


def _print_workers(explanation: Explanation) -> None:
    """Print whether each worker could run the task, with advice if none can."""
    rows = [[fit.name, _fit_text(fit, explanation.reason), fit.reason] for fit in explanation.nodes]
    rows.sort(key=lambda row: natural_key(row[0]))
    print_table(["MACHINE", "COULD RUN IT", "NOW"], rows, flexible=["MACHINE"])
    if explanation.reason == "NoHandler":
        click.echo("It starts when a worker has a handler of this type, or a healthy service of this type.")
    elif all(fit.ever is False for fit in explanation.nodes):
        click.echo("No machine could ever run it: change the task, or change or add a machine.")


def _fit_text(fit: NodeFit, reason: str) -> str:
    """Format the COULD RUN IT column: whether and when a worker could run a task that is waiting for `reason`."""
    if fit.fits:
        return click.style("now", fg="green")
    if fit.ever is None:
        return "unknown"
    if not fit.ever:
        return click.style("no" if reason == "NoHandler" else "never", fg="red")
    return click.style("when free" if fit.connected else "when back", fg="yellow")
