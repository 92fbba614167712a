"""How Sphinx builds the manual: `make docs`."""

import re
from pathlib import Path

from docutils import nodes
from sphinx import addnodes

from taskd.version import VERSION

project = "taskd"
release = VERSION
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton"]
myst_heading_anchors = 4  # Links name headings as they do on a repository's web page.

html_theme = "furo"
html_title = "taskd"
html_static_path = ["static"]
html_css_files = ["taskd.css"]
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))
html_show_copyright = False
html_copy_source = False
copybutton_prompt_text = "$ "

smartquotes = False  # They would turn --option into a dash and a word.
default_role = "code"  # Docstrings have `code` in single backticks, as in Markdown.
autodoc_default_options = {"members": True}
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
napoleon_use_ivar = True
python_maximum_signature_line_length = 90

# The search finds only pages that have all words of a query. So pages also get the words that other tools use.
GUIDE_KEYWORDS = "job, jobs, node, machine, worker, specific"
KEYWORDS = {
    "how-to/choose-machines": "avoid, exclude, spread, across, pin, request, cores",
    "how-to/cron-jobs": "timezone, wrong, beat, crontab, monthly, email, failure",
    "how-to/gpus": "request, gres, devices, found, nvidia",
    "how-to/notifications": "email, alert, failure, finished",
    "how-to/parameter-sweeps": "halt, abort, stop, error, failure",
    "how-to/pipelines": "dependency, never, satisfied, afterok, workflow, dag, chain",
    "how-to/python-projects": "importerror, modulenotfounderror, named, upload, module, venv",
    "how-to/queues": "nested, within, subtask, partition, throttle",
    "how-to/retries-and-timeouts": "resubmit, requeue, kill, revoke, walltime, unique, update, pending, queued",
    "how-to/troubleshooting": "pending, stuck, hangs, waiting",
}


def add_keywords(app, doctree):
    """Give a guide its keywords. They are not in the page, where a repository's web page would show them."""
    page = app.env.docname
    if page.startswith("how-to/"):
        doctree += nodes.meta(name="keywords", content=", ".join(filter(None, (GUIDE_KEYWORDS, KEYWORDS.get(page)))))


def show_examples_as_code(app, what, name, obj, options, lines):
    """The section "Example:" of our docstrings is code. Napoleon would take it for text."""
    if "Example:" in lines:
        index = lines.index("Example:")
        lines[index : index + 1] = ["Example::", ""]


def unlink_builtin_types(app, doctree):
    """In a type hint, `type` and `bytes` are builtins. Sphinx would link them to attributes of these names."""
    for reference in list(doctree.findall(addnodes.pending_xref)):
        if reference["reftarget"] in ("type", "bytes"):
            reference.replace_self(reference.children)


def publish_llms_txt(app, error):
    """Copy llms.txt to the root of the site, with links to the pages of the site."""
    text = (Path(app.srcdir).parent / "llms.txt").read_text(encoding="utf-8")
    Path(app.outdir, "llms.txt").write_text(re.sub(r"\]\(docs/([^()#]+)\.md", r"](\1.html", text), encoding="utf-8")


def setup(app):
    app.connect("autodoc-process-docstring", show_examples_as_code, priority=400)  # before Napoleon
    app.connect("doctree-read", add_keywords)
    app.connect("doctree-read", unlink_builtin_types)
    app.connect("build-finished", publish_llms_txt)
