"""Generate the reference pages and llms.txt from the code: `make docs`, or `python docs/generate.py`.

Each page has a handwritten introduction, the MARKER line, and the output of its function in PAGES. Only the text
after the marker is replaced. tests/test_docs.py fails if a committed page is stale.
"""

import ast
import inspect
import json
import os
import posixpath
import re
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, get_args, get_type_hints

import click
import mdformat
import msgspec

import taskd.client
from taskd import testing
from taskd.api import bodies
from taskd.api.endpoints import tasks as task_endpoints
from taskd.api.endpoints import wait
from taskd.api.routes import openapi_document
from taskd.api.server import app, tokens
from taskd.api.submit import arrays as array_requests
from taskd.api.submit import per_task_files, validate
from taskd.cli import exit_codes, main
from taskd.client import handler, responses, schedules
from taskd.client.files import task_files
from taskd.client.futures import batches, module_upload
from taskd.client.handler import task_function
from taskd.config.settings import RELOADABLE, SETTINGS
from taskd.core.tasks import arrays, scheduling_class, size_limits, spec
from taskd.core.tasks.history import HISTORY_ROWS_MAX
from taskd.daemon import file_transfers
from taskd.errors import NO_DAEMON_EXIT_CODE
from taskd.files import archive, eviction
from taskd.files.snapshots import capture
from taskd.integrations.slurm.commands import sacct, sbatch, scancel, scontrol, sinfo, squeue, srun
from taskd.integrations.slurm.options import STEP_VARIABLES
from taskd.protocol import messages
from taskd.scheduler.disk import metadata
from taskd.scheduler.leader import admission
from taskd.schema.base import ResponseBody
from taskd.transport import mesh
from taskd.util.formats import limits, placeholders
from taskd.util.formats.sizes import format_size
from taskd.util.formats.values import format_duration
from taskd.worker.runner import secrets

ROOT = Path(__file__).parent.parent
REFERENCE = ROOT / "docs" / "reference"
MARKER = "<!-- The rest of this page is written by docs/generate.py. Change the code, and run `make docs`. -->"

Json = dict[str, Any]


# -- The pages. Each function yields blocks of Markdown. ---------------------------------------------------------------


def commands_page() -> Iterator[str]:
    commands = dict(all_commands(main.cli, "taskd"))
    yield table(["command", "description"], ([command_link(path), summary(commands[path])] for path in commands))
    for path, command in commands.items():
        context = click.Context(command, info_name=path, **main.cli.context_settings)
        yield f"## {path}"
        yield f"```text\n{' '.join([path, *command.collect_usage_pieces(context)])}\n```"
        yield from help_blocks(command.help or "")
        yield from help_blocks(command.epilog or "")
        records = [option.get_help_record(context) for option in command.params if isinstance(option, click.Option)]
        if rows := [[f"`{names}`", escaped(text)] for names, text in filter(None, records)]:
            yield table(["option", "meaning"], rows)


def settings_page() -> Iterator[str]:
    section = ""
    for key, (default, text) in shipped_settings().items():
        if not key.startswith(f"{section}."):
            section = key.partition(".")[0]
            yield f"## The {section} section"
        yield f"### {key}"
        yield escaped(text)
        yield (
            f"- Default: `{default}`\n"
            f"- Allowed: {escaped(SETTINGS[key].allowed)}\n"
            f"- Environment variable: `TASKD_{key.replace('.', '_').upper()}`\n"
            f"- Changes require: {'a reload' if key in RELOADABLE else 'a restart'}"
        )


def python_api_page() -> Iterator[str]:
    from_client = [getattr(taskd.client, name) for name in taskd.client.__all__ if name not in taskd.__all__]
    errors = [public for public in from_client if issubclass(public, Exception)]
    sections = {
        "taskd": [getattr(taskd, name) for name in taskd.__all__ if name != "__version__"],
        "taskd.client": [public for public in from_client if public not in errors] + errors,
        "taskd.client.files.task_files": [task_files.TaskFiles],
        "taskd.client.schedules": [schedules.Scheduled],
        **answers_by_module(),
        "taskd.client.futures.batches": [batches.Future],
        "taskd.client.handler": [handler.HandlerOptions, handler.Current, handler.Input, handler.HandlerError],
        "taskd.client.handler.task_function": [task_function.TaskSubmitter],
        "taskd.testing": [
            testing.recorded_tasks,
            testing.TaskRecorder,
            testing.RecordedTask,
            testing.as_task,
            testing.TaskInTest,
        ],
    }
    for module, publics in sections.items():
        publics.sort(key=lambda public: public.__name__.startswith("Async"))
        yield f"## {module}"
        yield table(["name", "description"], ([f"`{public.__name__}`", first_paragraph(public)] for public in publics))
        directives = [autodoc_directive(module, public) for public in publics]
        yield "\n".join(["```{eval-rst}", *directives, "```"])


def http_requests_page() -> Iterator[str]:
    document = json.loads(openapi_document())
    yield "## Endpoints"
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            yield f"### {method.upper()} {path}"
            yield escaped(f"{operation['summary']}. {operation.get('description', '')}".strip())
            yield "\n".join(operation_facts(operation))
            rows = [
                [f"`{found['name']}`", found["in"], type_text(found["schema"]), escaped(found["description"])]
                for found in operation.get("parameters", ())
            ]
            if rows:
                yield table(["parameter", "in", "type", "meaning"], rows)
    yield "## Error status codes"
    errors = document["components"]["responses"]
    yield table(["status", "meaning"], ([name.removeprefix("Error"), errors[name]["description"]] for name in errors))
    yield "## JSON objects"
    for name, schema in sorted(document["components"]["schemas"].items()):
        yield f"### {name}"
        yield from help_blocks(schema.get("description", ""))
        if fields := schema.get("properties"):
            rows = [[f"`{field}`", type_text(fields[field]), default_text(schema, field)] for field in fields]
            yield table(["field", "type", "default"], rows)


def exit_codes_page() -> Iterator[str]:
    rows = [
        (0, "Success."),
        (
            1,
            "An error occurred, a task without an exit code did not succeed, or one of several tasks did not succeed.",
        ),
        (main.USAGE_ERROR, "Usage error: an unknown command or option, or an invalid value."),
        (NO_DAEMON_EXIT_CODE, "No daemon is reachable."),
        (
            exit_codes.TIMED_OUT,
            "The task exceeded its `--timeout`, or `taskd wait --timeout` expired.",
        ),
        (exit_codes.OUTPUT_MISSING, "Output or files are missing, or the task's files could not be written."),
        (126, "The task's program cannot be executed."),
        (127, "The task's program was not found on the worker."),
        ("128 + N", "The task was killed by signal N: 137 is SIGKILL, 143 is SIGTERM."),
        (main.INTERRUPTED, "Ctrl-C. `taskd run` cancels its task; `taskd wait` leaves the tasks running."),
        (main.BROKEN_PIPE, "Broken pipe: the reader closed it, as `head` does."),
    ]
    yield table(["exit code", "meaning"], rows)


def limits_page() -> Iterator[str]:
    fields = json.loads(openapi_document())["components"]["schemas"]["Submission"]["properties"]
    sections = {
        "Per task": [
            ("parameters of a handler or an HTTP call", format_size(spec.PARAMS_BYTES_MAX)),
            ("nesting depth of the parameters", size_limits.PARAMS_DEPTH_MAX),
            ("the result, as JSON", format_size(spec.RESULT_BYTES_MAX)),
            ("nesting depth of the result", size_limits.RESULT_DEPTH_MAX),
            ("result, error and output tail of one attempt", format_size(size_limits.REPORT_BYTES_MAX)),
            ("the same for all attempts; the oldest are dropped", format_size(size_limits.RECORD_BYTES_MAX)),
            ("arguments and environment variables combined", format_size(validate.ARGUMENTS_BYTES_MAX)),
            ("one argument or variable", f"{validate.ARGUMENT_BYTES_MAX:,} bytes"),
            ("the whole task, excluding files", format_size(size_limits.SPEC_BYTES_MAX)),
            ("the value of a secret", format_size(secrets.VALUE_BYTES_MAX)),
            ("retries", limits.RETRIES_MAX),
            ("priority", f"from {-limits.PRIORITY_MAX:,} to {limits.PRIORITY_MAX:,}"),
            ("dependencies (`--after`); an array counts as one", fields["after"]["maxItems"]),
            ("labels", fields["labels"]["maxProperties"]),
            ("constraints", fields["constraints"]["maxItems"]),
            ("named limits (`--limit`)", fields["limits"]["maxItems"]),
            ("characters in a progress message", messages.PROGRESS_CHARS_MAX),
        ],
        "Arrays and parameter sweeps": [
            ("tasks per array", limits.ARRAY_TASKS_MAX),
            ("highest array index", arrays.ARRAY_INDEX_MAX),
            ("named parameters (`--each`)", placeholders.NAMES_MAX),
            ("one array task", format_size(array_requests.ARRAY_TASK_BYTES_MAX)),
            ("the whole array, with its items and paths", format_size(size_limits.ARRAY_SPEC_BYTES_MAX)),
            ("all items of one array, compressed", format_size(limits.ITEMS_BYTES_MAX)),
            ("distinct paths sent with `--send {NAME}`", per_task_files.PER_TASK_PATHS_MAX),
        ],
        "Files": [
            (
                "total size of the file store; files kept on a worker",
                "a quarter of the disk by default: [`node.files_max`](settings.md#nodefiles_max)",
            ),
            (
                "files and directories in `--send` and `--project` combined, in one `--data`, and in a result",
                archive.MEMBERS_MAX,
            ),
            ("holes in all sparse files of a `--resume` snapshot", format_size(capture.HOLE_BYTES_MAX)),
            ("directory depth", archive.DEPTH_MAX),
            ("`--fetch` patterns", fields["fetch"]["maxItems"]),
            ("`--data` paths", fields["data"]["maxProperties"]),
            ("concurrent transfers per user and node; the rest wait", file_transfers.USER_TRANSFERS_MAX),
            ("local modules that an `Executor` sends", format_size(module_upload.BYTES_MAX)),
        ],
        "Output and retention": [
            ("retention of finished tasks and their files", setting("scheduler.finished_age_max")),
            ("tasks per owner that are [retained for a year](../how-to/manage-results.md)", HISTORY_ROWS_MAX),
            ("kept directories and long outputs per worker, space permitting", limits.KEPT_PER_WORKER_MAX),
            ("total output per worker", setting("worker.output_bytes_max")),
            ("one stream of one attempt; the oldest bytes are dropped", setting("worker.output_stream_bytes_max")),
            ("the output tail stored with the task", format_size(spec.OUTPUT_TAIL_BYTES)),
        ],
        "Cluster": [
            ("unfinished tasks", setting("scheduler.queued_max")),
            ("unfinished arrays", admission.ARRAYS_MAX),
            ("the compressed items of all unfinished arrays", format_size(admission.ITEMS_BYTES_MAX)),
            ("scheduling classes of unfinished tasks", scheduling_class.CLASSES_MAX),
            ("named limits in use", admission.LIMITS_MAX),
            ("Slurm array tasks per day", admission.JOB_ARRAY_TASKS_MAX),
            ("schedules and queue settings combined", format_size(metadata.TOTAL_BYTES_MAX)),
            ("free disk space below which new tasks are rejected", setting("scheduler.free_disk_min_bytes")),
            (
                "free disk space below which a worker takes no new tasks",
                f"{eviction.PRESSURE_PERCENT}%, at most {format_size(eviction.PRESSURE_BYTES_MAX)}",
            ),
            ("connected peers per node", mesh.PEERS_MAX),
            ("concurrent tasks and calls per worker", messages.ATTEMPTS_MAX),
            ("services per worker, counted separately for settings and registrations", limits.SERVICES_MAX),
            ("total task types of these services", limits.SERVICE_TYPES_MAX),
            ("HTTPS tokens", tokens.TOKENS_MAX),
        ],
        "HTTP API": [
            ("request body, except for file uploads", setting("api.body_bytes_max")),
            ("tasks per request", bodies.TASKS_MAX),
            ("tasks per dry run", task_endpoints.PLAN_MAX),
            ("tasks per page", limits.PAGE_TASKS_MAX),
            ("results per response; streams are unlimited", format_size(wait.RESULTS_BYTES_MAX)),
            ("wait time per request", format_duration(limits.WAIT_S_MAX)),
            ("requests per second per user, except administrators", setting("api.requests_per_s_max")),
            ("connections per user, except administrators", app.USER_CONNECTIONS_MAX),
        ],
    }
    for heading, rows in sections.items():
        yield f"## {heading}"
        yield table(["item", "limit"], rows)


def slurm_commands_page() -> Iterator[str]:
    for module in (sbatch, srun, squeue, sacct, scancel, scontrol, sinfo):
        command = module.COMMAND
        yield f"## {command.name}"
        yield f"`{command.name} [OPTION...] {command.arguments}`".replace(" `", "`")
        yield escaped(command.summary)
        working = [option for option in command.options if option.help]
        refused = [option for option in command.options if option.rejection]
        if module is srun:
            yield "It accepts the `sbatch` options that are not specific to scripts, plus these:"
            working = [option for option in working if option not in sbatch.COMMAND.options]
            refused = [option for option in refused if option not in sbatch.COMMAND.options]
        variables = STEP_VARIABLES if module is srun else {option: option.variable for option in working}
        rows = [
            (f"`{it.usage}`", escaped(it.help), f"`{variables[it]}`" if variables.get(it) else "") for it in working
        ]
        yield table(("option", "effect", "variable"), rows)
        if refused:
            yield table(("unsupported", "alternative"), [(f"`--{it.name}`", escaped(it.rejection)) for it in refused])
        ignored = [f"`--{option.name}`" for option in command.options if not (option.help or option.rejection)]
        yield f"Accepted but ignored: {', '.join(ignored)}."
        if module in (squeue, sinfo):
            columns = [(f"`%{it.letter}`" if it.letter else "", ", ".join(it.names), it.title) for it in module.COLUMNS]
            yield table(("`--format`", "`--Format`", "header"), [[escaped(text) for text in row] for row in columns])
        if module is sacct:
            yield f"The columns are {', '.join(field.name for field in sacct.FIELDS)}."
            yield f"These columns are always empty: {', '.join(sacct.NOT_MEASURED)}."


def agents_page() -> Iterator[str]:
    yield "## Exit codes"
    yield from exit_codes_page()
    yield "## All commands"
    rows = []
    for path, command in all_commands(main.cli, "taskd"):
        if not isinstance(command, click.Group):
            has_json = any("--json" in parameter.opts for parameter in command.params)
            rows.append([f"`{path}`", summary(command), "yes" if has_json else ""])
    yield table(["command", "description", "`--json`"], rows)


def modules_page() -> Iterator[str]:
    rows = [(f"[`{it.name}/`](#{it.name})", first_sentence(it / "__init__.py")) for it in packages()]
    rows += [(f"`{it.name}`", first_sentence(it)) for it in sorted((ROOT / "taskd").glob("[!_]*.py"))]
    yield table(["in `taskd/`", "description"], rows)
    for package in packages():
        yield f"## {package.name}"
        modules = sorted(package.rglob("[!_]*.py"), key=lambda path: (path.parent, path.name))
        yield table(["module", "description"], [(f"`{it.relative_to(package)}`", first_sentence(it)) for it in modules])


def decisions_page() -> Iterator[str]:
    yield "## All decisions"
    pages = sorted((ROOT / "docs" / "decisions").glob("0*.md"))
    yield "\n".join(f"- {page.name[:4]}: [{decision_title(page)}]({page.name})" for page in pages)
    yield "```{toctree}\n:glob:\n:hidden:\n\n0*\n```"


def decision_title(page: Path) -> str:
    """The page's heading without its leading number, if any."""
    return re.sub(r"^# (\d+\. )?", "", page.read_text(encoding="utf-8").partition("\n")[0])


def packages() -> list[Path]:
    return sorted(path.parent for path in (ROOT / "taskd").glob("*/__init__.py"))


def first_sentence(module: Path) -> str:
    text = " ".join(ast.get_docstring(ast.parse(module.read_text(encoding="utf-8"))).split())
    return escaped(re.split(r"(?<=[.?])\s", text)[0])


PAGES = {
    "../decisions/index.md": decisions_page,
    "../modules.md": modules_page,
    "agents.md": agents_page,
    "commands.md": commands_page,
    "exit-codes.md": exit_codes_page,
    "http-requests.md": http_requests_page,
    "limits.md": limits_page,
    "python-api.md": python_api_page,
    "settings.md": settings_page,
    "slurm-commands.md": slurm_commands_page,
}


def generated() -> dict[Path, str]:
    """The expected contents of each generated file."""
    texts = {}
    for name, blocks in PAGES.items():
        page = Path(os.path.normpath(REFERENCE / name))
        introduction = page.read_text(encoding="utf-8").partition(MARKER)[0]
        texts[page] = formatted("\n\n".join([introduction.rstrip(), MARKER, *blocks()]))
    texts[ROOT / "llms.txt"] = llms_text(texts[REFERENCE / "agents.md"])
    return texts


def formatted(markdown: str) -> str:
    """Format Markdown as `make format` does."""
    options = tomllib.loads((ROOT / ".mdformat.toml").read_text())
    return mdformat.text(markdown, options=options, extensions={"gfm", "tables"})


def llms_text(page: str) -> str:
    """The page for agents, with links relative to the repository root."""
    page = page.replace(f"{MARKER}\n\n", "")
    return re.sub(r"(?<=\]\()[^():#]+\.md", lambda link: posixpath.normpath(f"docs/reference/{link[0]}"), page)


# -- Commands ----------------------------------------------------------------------------------------------------------


def all_commands(group: click.Group, path: str) -> Iterator[tuple[str, click.Command]]:
    """The visible commands and groups under a group, each with its full command path."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if not command.hidden:
            yield f"{path} {name}", command
            if isinstance(command, click.Group):
                yield from all_commands(command, f"{path} {name}")


def command_link(path: str) -> str:
    return f"[`{path}`](#{path.replace(' ', '-')})"


def summary(command: click.Command) -> str:
    return next(help_blocks(command.help))


def help_blocks(text: str) -> Iterator[str]:
    """The paragraphs of a help text. A paragraph with indented lines is a block of examples."""
    for paragraph in inspect.cleandoc(text).split("\n\n"):
        lines = paragraph.replace("\b", "").strip("\n").splitlines()
        if any(line.startswith(" ") for line in lines):
            yield "\n".join(["```text", *lines, "```"])
        elif lines:
            yield escaped(" ".join(lines))


# -- Settings ----------------------------------------------------------------------------------------------------------


def shipped_settings() -> dict[str, tuple[str, str]]:
    """The default and the comment of each key in config/taskd.toml. A test checks these defaults."""
    settings = {}
    section = ""
    for paragraph in (ROOT / "config" / "taskd.toml").read_text(encoding="utf-8").strip().split("\n\n"):
        *comments, last = paragraph.splitlines()
        if last.startswith("["):
            section = last.strip("[]")
        elif found := re.fullmatch(r"#(\w+) = (.+)", last):
            settings[f"{section}.{found[1]}"] = (found[2], " ".join(line.removeprefix("# ") for line in comments))
    assert settings.keys() == SETTINGS.keys(), settings.keys() ^ SETTINGS.keys()
    return settings


def setting(key: str) -> str:
    """Format a configurable limit as its default and a link to the setting."""
    default = shipped_settings()[key][0].strip('"').replace("_", ",")
    return f"{default} by default: [`{key}`](settings.md#{key.replace('.', '')})"


# -- The Python API ----------------------------------------------------------------------------------------------------


def answers_by_module() -> dict[str, list[type]]:
    """The response classes that the client returns, including nested ones, by module."""
    found: dict[str, list[type]] = {}
    hints = [
        decode.__self__.type
        for decode in vars(responses).values()
        if inspect.isbuiltin(decode) and isinstance(decode.__self__, msgspec.json.Decoder)
    ]
    for hint in hints:
        hints += get_args(hint)
        if isinstance(hint, type) and issubclass(hint, ResponseBody):
            hints += get_type_hints(hint).values()
            if hint is not responses.Result and hint not in found.setdefault(hint.__module__, []):
                found[hint.__module__].append(hint)
    return {module: sorted(found[module], key=lambda answer: answer.__name__) for module in sorted(found)}


def first_paragraph(public: Any) -> str:
    return next(help_blocks(public.__doc__))


def autodoc_directive(module: str, public: Any) -> str:
    name = f"{module}.{public.__name__}"
    if not inspect.isclass(public):
        return f".. autofunction:: {name}"
    if issubclass(public, Exception):
        return f".. autoexception:: {name}\n   :show-inheritance:"
    if module.startswith("taskd.schema."):  # These docstrings do not list the fields.
        return f".. autoclass:: {name}\n   :undoc-members:"
    if public in (taskd.Client, taskd.AsyncClient, taskd.client.Handle, taskd.client.AsyncHandle):
        return f".. autoclass:: {name}\n   :inherited-members:"
    return f".. autoclass:: {name}"


# -- The HTTP API ------------------------------------------------------------------------------------------------------

BOUNDS = {
    "minimum": "from {:,}",
    "maximum": "up to {:,}",
    "maxLength": "up to {:,} characters",
    "maxItems": "up to {:,} items",
    "maxProperties": "up to {:,} keys",
    "contentEncoding": "{}",
}


def operation_facts(operation: Json) -> Iterator[str]:
    """An operation's body, responses and errors, as list items."""
    for content_type, content in operation.get("requestBody", {}).get("content", {}).items():
        body = operation["requestBody"].get("description") or type_text(content["schema"])
        yield f"- Body (`{content_type}`): {body}"
    for content_type, content in operation["responses"]["200"]["content"].items():
        yield f"- Response (`{content_type}`): {type_text(content['schema'])}"
    yield f"- Errors: {', '.join(status for status in operation['responses'] if status != '200')}"


def type_text(schema: Json) -> str:
    """A human-readable description of a JSON schema, including its limits."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower().replace('.', '')})"
    if "anyOf" in schema:
        # Sorted, because the order of a union depends on which equal union Python has seen first.
        return " or ".join(sorted(map(type_text, schema["anyOf"]), key=lambda text: (text == "null", text)))
    if "enum" in schema:
        return " or ".join(f"`{value}`" for value in schema["enum"])
    text = schema.get("type", "any JSON")
    if bounds := [words.format(schema[key]) for key, words in BOUNDS.items() if key in schema]:
        text += f" ({' '.join(bounds)})"
    if part := schema.get("items") or schema.get("additionalProperties"):
        text += f" of {type_text(part)}"
    return text


def default_text(schema: Json, field: str) -> str:
    if field in schema.get("required", ()):
        return "required"
    described = schema["properties"][field]
    return f"`{json.dumps(described['default'])}`" if "default" in described else ""


# -- Markdown ----------------------------------------------------------------------------------------------------------


def table(headings: Sequence[str], rows: Iterable[Sequence[str | int]]) -> str:
    lines = [" | ".join(map(cell, row)) for row in (headings, ["---"] * len(headings), *rows)]
    return "\n".join(f"| {line} |" for line in lines)


def cell(value: str | int) -> str:
    return f"{value:,}" if isinstance(value, int) else value.replace("|", "\\|")


def escaped(text: str) -> str:
    """Escape plain text for Markdown, leaving code spans unchanged."""
    return re.sub(r"(`[^`]*`)|[*<\\]", lambda found: found[1] or f"\\{found[0]}", text)


if __name__ == "__main__":
    for file, content in generated().items():
        file.write_text(content, encoding="utf-8")
