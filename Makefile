# Everything that a developer does with taskd. `make help` lists it.
#
# Works on a fresh Debian or Ubuntu with Python 3.11+, python3-venv and make; all else goes into the virtual environment.

PYTHON ?= python3
VENV ?= .venv
JOBS ?= 2
# They wait for daemons and disks a third of their time.
TESTS_AT_ONCE ?= $(shell expr $(JOBS) \* 3 / 2)
# The cells of `make test-faults` wait most of their time.
FAULTS_AT_ONCE ?= $(shell expr $(JOBS) \* 4)
SEED ?= 0
SEEDS ?= 100
N ?= 50000
NAME =
BIN := $(VENV)/bin
WEB := packaging/web
PIP_INSTALL := -m pip install --disable-pip-version-check --quiet --constraint constraints.txt
# Copies, not hard links: a test that changes an installed file or its owner must not change uv's cache.
INSTALL := $(BIN)/uv pip install --quiet --system-certs --python $(BIN)/python --link-mode copy --compile-bytecode \
	--constraints constraints.txt --build-constraints constraints.txt
# Set in some containers. It would have each of a thousand processes compile taskd anew.
export PYTHONDONTWRITEBYTECODE :=
# So is this. It would hide the faults that buffered output has on the machines of users.
export PYTHONUNBUFFERED :=
PYTEST_IN_PARALLEL = $(BIN)/pytest -n $(TESTS_AT_ONCE) --dist loadfile --no-loadscope-reorder -r sEf

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help executables check test format docs demo sim venv clean test-all coverage test-sample test-slow test-postgres test-faults test-applications test-web test-guest test-deploy test-pythons test-container test-windows test-others test-workflows test-trainings fuzz bench soak binary deb release picture web-pictures web-libs

# What a benchmark or a soak test needs beyond the tools for developing.
NEEDS_celery := $(VENV)/.applications
NEEDS_curves := $(VENV)/.browses
NEEDS_dashboard := $(VENV)/.browses
NEEDS_depth := $(VENV)/.benches
NEEDS_executor := $(VENV)/.others
NEEDS_real := executables

# What `make test-all` runs. The executables come early, because several suites skip tests without them.
SUITES = check docs executables test demo sim fuzz test-slow test-postgres test-applications test-web test-faults \
	test-deploy test-guest test-pythons test-container test-windows test-others test-workflows test-trainings

# What `make test-sample` runs: always the same tests, so that a failure points at the change.
SAMPLE = \
	tests/deploy/test_installations.py::test_a_second_installation_changes_nothing_and_mends_the_command \
	tests/deploy/test_installations.py::test_the_readme_leads_to_a_service_that_answers_when_the_leader_has_stopped \
	tests/service/test_booted.py::test_nothing_runs_before_somebody_starts_it \
	tests/service/test_booted.py::test_a_service_starts_at_once_and_says_what_it_waits_for \
	tests/service/test_booted.py::test_a_task_runs_as_an_unprivileged_user \
	tests/web/test_pages.py::test_the_leader_is_marked_while_all_is_well \
	tests/web/test_pages.py::test_the_page_is_live_again_after_the_leader_was_killed \
	tests/packaging/test_binary.py \
	tests/integration/test_every_option.py \
	tests/integration/test_services.py \
	tests/runner/test_command.py

help:
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } /^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo "PYTHON=$(PYTHON)  which Python makes the virtual environment $(VENV)"
	@echo "JOBS=$(JOBS)  how many processors tests may use    ARGS=…  more arguments for pytest, the demo or the benchmarks"
	@echo "SEED=$(SEED), SEEDS=$(SEEDS)  which simulated clusters    N=$(N)  how many hostile frames"

##@ Every day

check: $(VENV)/.develops ## Lint, format, types, import directions, names and stale generated files, in seconds
	$(BIN)/ruff check .
	@$(BIN)/ruff format --check --quiet . || { echo "run: make format"; exit 1; }
	$(BIN)/mypy
	$(BIN)/python packaging/pins.py --check
	@cd $(WEB) && sha256sum --check --quiet libraries.sha256 || { echo "run: make web-libs"; exit 1; }
	$(BIN)/pytest tests/test_layers.py tests/test_messages.py tests/test_names.py \
		tests/test_docs.py::test_generated_pages_are_not_stale tests/interface tests/scenarios
	@PATH="$$PATH:$(CURDIR)/build/tools/bin"; \
		if command -v actionlint >/dev/null; then actionlint .github/workflows/*.yml; else echo "actionlint is not installed: skipped"; fi

test: $(VENV)/.develops ## The tests that need no daemon, the simulator, and the main path on a real cluster; three minutes
	$(PYTEST_IN_PARALLEL) -m 'not slow' $(ARGS)

format: $(VENV)/.develops ## Bring the code into form
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

docs: $(VENV)/.documents ## Generate the reference, and build the manual as a site in build/docs; a warning or a broken link is an error
	$(BIN)/python docs/generate.py
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going --fresh-env --doctree-dir build/doctrees docs build/docs
	@echo "open build/docs/index.html"

demo: $(VENV)/.runs ## Two schedulers and three workers find each other and do real work; a worker and the leader are killed
	$(BIN)/python examples/demo.py $(ARGS)

sim: $(VENV)/.develops ## Whole clusters in simulated time, with every kind of fault: SEEDS of them, from SEED on
	$(BIN)/python -m tests.sim --seed $(SEED) --seeds $(SEEDS) --jobs $(JOBS) $(ARGS)

venv: $(VENV)/.develops ## The virtual environment, anew where pyproject.toml or constraints.txt has changed

.PHONY: pins
pins: | $(BIN)/uv ## Renew constraints.txt after a change to pyproject.toml. ARGS=--upgrade: the newest versions of all packages
	$(BIN)/python packaging/pins.py $(ARGS)

clean: ## Remove what was made here, the virtual environment too
	rm -rf $(VENV) .demo build dist *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Slower tests; some need root or other programs

test-sample: executables | $(VENV)/.browses $(WEB)/node_modules ## A fixed sample of the slow suites, with the executable, the installed service and the browser; three minutes
	$(PYTEST_IN_PARALLEL) -m slow $(SAMPLE) $(ARGS)

test-all: ## Every suite in turn, also after a failure, and a table at the end; several hours. SUITES="…" chooses some
	@$(PYTHON) tests/suites.py $(SUITES)

coverage: $(VENV)/.develops ## Run test-all, and list the lines that no process has run (needs Python 3.13)
	$(BIN)/python -m tests.line_coverage $(PYTHON) tests/suites.py $(SUITES)

test-slow: $(VENV)/.develops ## All other tests: real daemons and tasks, attacks, projects, the installed service, all mutants; half an hour
	$(PYTEST_IN_PARALLEL) -m 'slow and not browser' tests $(ARGS)

test-postgres: $(VENV)/.develops ## `taskd forward` and `[store] url` with a real PostgreSQL server, in two minutes; skipped where there is none
	$(BIN)/pytest -r sEf tests/postgres $(ARGS)

test-faults: $(VENV)/.develops ## Each process, disk, port and service is gone, hangs, is full, is damaged or flaps; needs root and bindfs
	$(BIN)/pytest -n $(FAULTS_AT_ONCE) --maxschedchunk 1 -r sEf tests/faults $(ARGS)

test-applications: $(VENV)/.applications ## Django, FastAPI, Sentry, OpenTelemetry, watchfiles and Optuna with real daemons and PostgreSQL; a minute
	$(BIN)/pytest -r sEf tests/applications $(ARGS)

test-web: $(VENV)/.browses $(WEB)/node_modules ## The dashboard in a real browser: chromium; a minute or two; skipped where there is none
	$(BIN)/pytest -r sEf -m browser tests/web $(ARGS)

test-guest: $(VENV)/.develops ## Limits of tasks in a real cgroup v2, and the installed service with full memory: guests of QEMU, in twenty minutes; skipped where there is none
	@$(BIN)/python -m tests.guest $(ARGS); code=$$?; [ $$code = 77 ] || exit $$code

test-deploy: executables | $(VENV)/.develops ## The how-to guides, installations, and node add, upgrade, remove and key rotate, on booted machines with sshd; needs root and micromamba; an hour
	$(BIN)/pytest -r sEf -x tests/deploy $(ARGS)

test-pythons: $(VENV)/.develops ## The tests of the worker on Python 3.11 to 3.14 from conda-forge, and on Debian's; needs root and micromamba; half an hour
	$(BIN)/python -m tests.pythons --jobs $(TESTS_AT_ONCE) $(ARGS)

test-container: $(VENV)/.develops ## Builds packaging/Containerfile on a base from debootstrap, and runs it; needs root and buildah; five minutes
	$(BIN)/pytest -r sEf tests/others/container.py $(ARGS)

test-windows: $(VENV)/.develops ## The client in Windows Python under Wine, with a real daemon; needs wine and micromamba, else skipped; two minutes
	$(BIN)/pytest -r sEf tests/windows $(ARGS)

test-others: $(VENV)/.others ## The tests of CPython, joblib and Dask for pools of processes, with our Executor; some five minutes
	$(BIN)/python -m tests.others $(ARGS)

test-workflows: $(VENV)/.others $(VENV)/.browses ## Job scripts, MPI, and Snakemake, Parsl, JupyterHub and other clients, with our sbatch; twenty minutes
	$(BIN)/pytest -r sEf tests/others/job_scripts.py tests/others/slurm_clients.py tests/others/jupyter.py tests/others/workflows.py $(ARGS)

test-trainings: $(VENV)/.develops executables | build/trainings/.complete build/gromacs/bin/gmx ## Twelve real programs with --resume, through a timeout, a retry and a lost machine; needs root and micromamba; ten minutes
	$(BIN)/pytest -n 5 --maxschedchunk 1 -r sEf tests/others/long_runs.py $(ARGS)

fuzz: $(VENV)/.develops ## Hostile frames and messages into sessions and whole clusters: N of them, from SEED on
	$(BIN)/python -m tests.fuzz --seed $(SEED) --count $(N) --jobs $(JOBS) $(ARGS)

bench: $(VENV)/.develops $(NEEDS_$(NAME)) ## One benchmark: NAME=compare, NAME=run, …; without a name, the list
	@$(BIN)/python -m bench bench "$(NAME)" $(ARGS)

soak: $(VENV)/.develops $(NEEDS_$(NAME)) ## Half an hour or more under load: NAME=real, NAME=kills, …; without a name, the list
	@$(BIN)/python -m bench soak "$(NAME)" $(ARGS)

##@ For a release

binary: executables ## dist/taskd, one file that needs no Python, and dist/taskd-folder, the same as a folder that starts quicker
	@$(BIN)/python packaging/binary/measure.py dist/taskd dist/taskd-folder

deb: executables | $(VENV)/.runs ## The Debian package in dist/: the program, units, users, settings, man pages, completions
	@$(BIN)/python packaging/deb.py --program dist/taskd-folder --output dist

release: executables | $(VENV)/.develops ## dist/release: wheel, source archive, Debian package, executables and checksums, each tried in a clean Debian; needs root
	@rm -rf build/release dist/release
	$(BIN)/python packaging/release.py --executable dist/taskd --folder dist/taskd-folder --output build/release
	$(BIN)/pytest --verbose --durations=5 tests/packaging/release.py
	@mv build/release dist/release
	@cat dist/release/SHA256SUMS

picture: $(VENV)/.runs ## Draw the terminal picture docs/run.svg again
	$(BIN)/python examples/picture.py

web-pictures: $(VENV)/.browses ## Take the pictures of the dashboard in docs/ again, of real daemons; needs chromium. ARGS="--all DIRECTORY": each page
	$(BIN)/python -m tests.web.pictures $(ARGS)

web-libs: ## taskd/web/ui/lib from the packages in packaging/web/package-lock.json; needs npm
	@$(WEB)/libraries.sh

# What goes into the executable. When none of it is newer, the executable is as it should be.
PACKAGED := $(shell find taskd systemd config packaging -name node_modules -prune -o -type f ! -name '*.pyc' -print 2>/dev/null)

# Built with the best Python that is found. That may be another one than that of $(VENV).
executables: | $(VENV)/bin/pip
	@$(MAKE) --silent dist/taskd $$($(BIN)/python packaging/binary/python.py)

dist/taskd: $(PACKAGED) pyproject.toml constraints.txt | $(VENV)/.builds
	@echo "building dist/taskd and dist/taskd-folder; a minute"
	@rm -rf dist/taskd-folder
	$(BIN)/pyinstaller --noconfirm --log-level ERROR --distpath dist --workpath build/binary packaging/binary/taskd.spec
	@touch $@

# The stamps say what is installed: what the program needs to run, and on top of that what developing needs.
$(VENV)/.runs: $(VENV)/.pinned | $(BIN)/uv
	@echo "installing taskd and what it needs into $(VENV)"
	@$(INSTALL) --editable .
	@touch $@

$(VENV)/.develops: $(VENV)/.pinned | $(BIN)/uv
	@echo "installing taskd and what developing it needs into $(VENV)"
	@$(INSTALL) --editable '.[dev]'
	@touch $(VENV)/.runs $@

$(VENV)/.browses: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing what drives a browser into $(VENV)"
	@$(INSTALL) --editable '.[web]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

$(VENV)/.documents: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing what builds the manual into $(VENV)"
	@$(INSTALL) --editable '.[docs]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

$(VENV)/.applications: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing web frameworks and Celery into $(VENV)"
	@$(INSTALL) --editable '.[applications]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

# With pip, whose settings may name a smaller build of PyTorch than that on PyPI.
build/trainings/.complete: constraints.txt | $(VENV)/.develops
	$(BIN)/python -m venv $(@D)
	$(@D)/bin/python $(PIP_INSTALL) $(shell $(PYTHON) -c 'import shlex, tomllib; \
		print(shlex.join(tomllib.load(open("pyproject.toml", "rb"))["dependency-groups"]["trainings"]))')
	@touch $@

build/gromacs/bin/gmx:
	micromamba create --quiet --yes --prefix $(CURDIR)/build/gromacs --override-channels --channel conda-forge 'gromacs=2026.3=nompi_h*'

$(VENV)/.others: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing the projects whose tests are run into $(VENV)"
	@$(INSTALL) --editable '.[others]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

# Without npm there is no axe-core, which the tests then name as the reason why they are skipped.
$(WEB)/node_modules: $(WEB)/package-lock.json
	@if command -v npm >/dev/null; then cd $(WEB) && npm ci --no-audit --no-fund --silent && touch node_modules; fi

$(VENV)/.benches: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing what plots are drawn with into $(VENV)"
	@$(INSTALL) --editable '.[bench]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

$(VENV)/.builds: $(VENV)/.pinned | $(BIN)/uv
	@echo "installing PyInstaller and what taskd needs into $(VENV)"
	@$(INSTALL) --editable '.[binary]'
	@touch $(VENV)/.runs $@

# Nothing is installed from stale pins.
$(VENV)/.pinned: pyproject.toml constraints.txt | $(VENV)/bin/pip
	@$(BIN)/python packaging/pins.py --check
	@touch $@

$(BIN)/uv: | $(VENV)/bin/pip
	$(BIN)/python $(PIP_INSTALL) uv

$(VENV)/bin/pip:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "taskd needs Python 3.11 or newer, as $(PYTHON); name another one: make PYTHON=python3.12 …"; exit 1; }
	@$(PYTHON) -c 'import ensurepip' 2>/dev/null || \
		{ echo "$(PYTHON) cannot make virtual environments; on Debian and Ubuntu: apt install python3-venv"; exit 1; }
	$(PYTHON) -m venv $(VENV)
