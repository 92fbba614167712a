# Development tasks for taskd. `make help` lists them.
#
# A fresh machine needs only Python 3.14+ and make.
# Everything else is installed in the virtual environment.

PYTHON ?= python3
VENV ?= .venv
JOBS ?= 2
# More pytest processes than CPUs, in proportion to the time that each kind of test spends waiting.
TEST_JOBS ?= $(shell expr $(JOBS) \* 3 / 2)
SLOW_TEST_JOBS ?= $(shell expr $(JOBS) \* 5 / 2)
FAULT_TEST_JOBS ?= $(shell expr $(JOBS) \* 4)
SEED ?= 0
SEEDS ?= 100
N ?= 50000
NAME =
ifneq ($(filter-out 1,$(STRICT) $(WEEKLY)),)
$(error STRICT and WEEKLY must be 1 or empty)
endif
GATE = $(PYTHON) tests/suites.py $(if $(STRICT),--strict) $(if $(WEEKLY),--weekly)
BIN := $(VENV)/bin
MARKDOWN := $(wildcard *.md examples/*.md examples/*/*.md) docs clients/php/README.md
WEB := packaging/web
# .ci/setup installs Node.js there if the system's is too old.
USE_NODE := export PATH="$(CURDIR)/build/node/bin:$$PATH"
PIP_INSTALL := -m pip install --disable-pip-version-check --quiet --constraint constraints.txt
# Copies, not hard links: a test that changes an installed file or its owner must not change uv's cache.
INSTALL := $(BIN)/uv pip install --quiet --system-certs --python $(BIN)/python --link-mode copy --compile-bytecode \
	--constraints constraints.txt --build-constraints constraints.txt
# Some containers set this variable, which would make each of a thousand processes recompile taskd.
export PYTHONDONTWRITEBYTECODE :=
# Some also set this one, which would hide bugs that users see with buffered output.
export PYTHONUNBUFFERED :=
PYTEST_BY_FILE = $(BIN)/pytest --dist loadfile --no-loadscope-reorder -r sEf

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help executables check test format docs demo sim venv clean test-queue test-daemons test-queue-faults test-queue-guides test-all test-weekly list-suites coverage test-sample test-slow test-php test-postgres test-faults test-applications test-web test-guest test-deploy test-pythons test-container test-windows test-others test-workflows test-trainings fuzz bench soak binary deb release picture web-pictures web-libs

# Extra prerequisites of individual benchmarks and soak tests.
NEEDS_celery := $(VENV)/.applications
NEEDS_curves := $(VENV)/.browses
NEEDS_dashboard := $(VENV)/.browses
NEEDS_depth := $(VENV)/.benches
NEEDS_executor := $(VENV)/.others
NEEDS_release := $(VENV)/.applications $(VENV)/.benches
NEEDS_real := executables

# What `make test-all` runs. Each suite builds what it needs, because hosted CI runs them on separate machines.
# A suite depends on every file, unless tests/suite_inputs.py lists its entry points.
ALL_SUITES = check docs executables test demo sim fuzz test-daemons test-slow test-php test-postgres test-applications \
	test-web test-faults test-deploy test-guest test-pythons test-container test-windows test-others test-workflows \
	test-trainings
SUITES ?= $(ALL_SUITES)
ifneq ($(filter-out $(ALL_SUITES),$(SUITES)),)
$(error unknown suite: $(filter-out $(ALL_SUITES),$(SUITES)); see `make list-suites`)
endif

# What `make test-queue` runs. `test` and `test-daemons` include the simulator.
QUEUE_SUITES = check test test-php test-postgres test-daemons test-queue-faults test-queue-guides

# What `make test-sample` runs: always the same tests, so that a failure points at the change.
SAMPLE = \
	tests/install/deploy/test_installations.py::test_reinstall_is_idempotent_and_repairs_broken_taskd_symlink \
	tests/install/deploy/test_installations.py::test_readme_setup_keeps_service_available_after_leader_stops \
	tests/install/test_booted.py::test_package_install_starts_no_service \
	tests/install/test_booted.py::test_worker_unit_starts_without_cluster_key_and_shows_that_in_systemd_status \
	tests/install/test_booted.py::test_task_runs_as_unprivileged_user \
	tests/dashboard/test_pages.py::test_machines_page_marks_leader_of_healthy_cluster \
	tests/dashboard/test_pages.py::test_page_resumes_updates_after_failover \
	tests/packaging/test_binary.py \
	tests/e2e/test_every_option.py \
	tests/e2e/test_services.py \
	tests/worker/runner/test_command.py

help:
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } /^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo "Variables"
	@printf '  %-23s %s\n' \
		"PYTHON=$(PYTHON)" "The Python that creates $(VENV)" \
		"JOBS=$(JOBS)" "How many CPUs the tests may use" \
		"ARGS=" "Extra arguments for pytest, the demo or a benchmark" \
		"STRICT=1" "Fail instead of skipping a test for a missing tool" \
		"WEEKLY=1" "Run exhaustive matrices instead of their samples" \
		"SEED=$(SEED) SEEDS=$(SEEDS)" "The first seed, and how many clusters to simulate" \
		"N=$(N)" "How many frames the fuzzer sends"

##@ Every day

# Also checks the direction of imports, and that every top-level name is used.
check: $(VENV)/.develops $(WEB)/node_modules ## Lint, and check formatting, types and generated files
	$(BIN)/ruff check .
	@$(BIN)/ruff format --check --quiet . || { echo "run: make format"; exit 1; }
	@$(BIN)/mdformat --check $(MARKDOWN) || { echo "run: make format"; exit 1; }
	$(BIN)/mypy
	@$(USE_NODE); \
		if command -v npm >/dev/null; then $(WEB)/node_modules/.bin/eslint --config $(WEB)/eslint.config.mjs --max-warnings 0 .; \
		else echo "npm is not installed: ESLint skipped"; [ -z "$(STRICT)" ]; fi
	$(BIN)/python packaging/pins.py --check
	@cd $(WEB) && sha256sum --check --quiet libraries.sha256 || { echo "run: make web-libs"; exit 1; }
	$(BIN)/pytest tests/repository tests/test_docs.py::test_generated_pages_are_not_stale tests/interface tests/scenarios
	@PATH="$$PATH:$(CURDIR)/build/tools/bin"; \
		if command -v actionlint >/dev/null; then actionlint .github/workflows/*.yml; \
		else echo "actionlint is not installed: skipped"; [ -z "$(STRICT)" ]; fi

# The tests that need no daemon, the simulator, and the main path on a real cluster.
test: $(VENV)/.develops ## Run the main test suite (4 min)
	$(PYTEST_BY_FILE) -n $(TEST_JOBS) -m 'not slow' $(ARGS)

format: $(VENV)/.develops ## Format the code and the Markdown
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	$(BIN)/mdformat $(MARKDOWN)

# A warning or a broken link fails the build.
docs: $(VENV)/.documents ## Generate the reference, and build the manual in build/docs
	$(BIN)/python docs/generate.py
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going --fresh-env --doctree-dir build/doctrees docs build/docs
	@echo "open build/docs/index.html"

demo: $(VENV)/.runs ## Run five nodes and three services, with two crashes
	$(BIN)/python examples/demo.py $(ARGS)

sim: $(VENV)/.develops ## Simulate SEEDS clusters with faults, starting at SEED
	$(BIN)/python -m tests.sim --seed $(SEED) --seeds $(SEEDS) --jobs $(JOBS) $(ARGS)

venv: $(VENV)/.develops ## Create or update the virtual environment

.PHONY: pins
# Run this after a change to pyproject.toml.
pins: | $(BIN)/uv ## Update constraints.txt (ARGS=--upgrade: newest versions)
	$(BIN)/python packaging/pins.py $(ARGS)

clean: ## Remove build output, caches and the virtual environment
	rm -rf $(VENV) .demo build dist *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Slower tests (duration; requirements)

# Includes the executable, the installed service and the browser.
test-sample: executables | $(VENV)/.builds $(VENV)/.browses $(WEB)/node_modules ## A fixed sample of the slow suites (3 min)
	$(PYTEST_BY_FILE) -n $(TEST_JOBS) -m slow $(SAMPLE) $(ARGS)

# Continues after a failure, and reuses no result. `check` leaves a core free to build the last suite's executable.
test-queue: $(VENV)/.develops $(VENV)/.builds ## The gate for changes to the service queue (30 min; root, .ci/setup)
	@$(MAKE) --silent executables & trap wait EXIT; $(GATE) --fresh $(QUEUE_SUITES)

test-queue-faults: $(VENV)/.develops
	$(BIN)/pytest -n $(FAULT_TEST_JOBS) --maxschedchunk 1 -r sEf -m sample -k test_calls tests/faults $(ARGS)

# The omitted test runs 5,000 chains through crashes and a two-minute outage. It is part of test-deploy.
test-queue-guides: executables | $(VENV)/.builds $(VENV)/.develops
	$(BIN)/pytest -n $(TEST_JOBS) --dist loadgroup -r sEf -k 'not php_outage' \
		tests/install/deploy/test_php.py tests/install/deploy/test_readme.py $(ARGS)

# Continues after a failure, and skips the suites that have already passed with the same inputs.
test-all: ## The release gate: every suite, or those in SUITES="…" (hours)
	@$(GATE) $(SUITES)

test-weekly: ## The release gate, with exhaustive matrices instead of samples
	@$(GATE) --weekly $(SUITES)

# For the matrix of hosted CI.
list-suites:
	@echo $(ALL_SUITES)

coverage: $(VENV)/.develops ## Run test-all, and list untested lines
	$(BIN)/python -m tests.line_coverage $(GATE) --fresh $(SUITES)

# These two share the slow tests.
test-daemons: $(VENV)/.develops ## The queue on real daemons, and all mutants (15 min)
	$(PYTEST_BY_FILE) -n $(SLOW_TEST_JOBS) -m 'slow and queue and not browser' tests $(ARGS)

test-slow: $(VENV)/.develops $(VENV)/.builds executables ## The batch features and the installed service (55 min)
	$(PYTEST_BY_FILE) -n $(SLOW_TEST_JOBS) -m 'slow and not queue and not browser' tests $(ARGS)

# Runs the package's own tests, and then the guide and the example behind nginx and php-fpm.
test-php: $(VENV)/.develops ## The PHP package (1 min; PHP, Composer, PHPUnit, nginx)
	@for tool in composer phpcs phpunit; do command -v $$tool >/dev/null || { echo "$$tool is missing; run: .ci/setup"; exit 1; }; done
	cd clients/php && composer validate --no-check-version --no-interaction && phpcs && phpunit
	$(PYTEST_BY_FILE) -n $(TEST_JOBS) tests/php $(ARGS)

# Skipped without PostgreSQL.
test-postgres: $(VENV)/.develops ## The PostgreSQL store and forwarder (2 min; PostgreSQL)
	$(BIN)/pytest -n $(SLOW_TEST_JOBS) --maxschedchunk 1 -r sEf tests/postgres $(ARGS)

# One at a time, each process, disk, port and service disappears, hangs, fills up, is damaged or flaps.
test-faults: $(VENV)/.develops ## Faults in processes, disks and ports (root, bindfs)
	$(BIN)/pytest -n $(FAULT_TEST_JOBS) --maxschedchunk 1 -r sEf tests/faults $(ARGS)

# The others are Sentry, OpenTelemetry and watchfiles.
test-applications: $(VENV)/.applications ## Django, FastAPI, Optuna and others (1 min; PostgreSQL)
	$(BIN)/pytest -r sEf tests/applications $(ARGS)

# Skipped without chromium.
test-web: $(VENV)/.browses $(WEB)/node_modules ## The dashboard in a browser (7 min; chromium)
	$(BIN)/pytest -r sEf -m browser tests/dashboard $(ARGS)

# Skipped without QEMU (exit code 77).
test-guest: $(VENV)/.develops ## Cgroup limits and full memory in a VM (30 min; QEMU)
	@$(BIN)/python -m tests.guest $(ARGS); code=$$?; [ $$code = 77 ] && [ -z "$(STRICT)" ] || exit $$code

# Also adds, upgrades and removes nodes, and rotates the key, on booted machines with sshd.
test-deploy: executables | $(VENV)/.builds $(VENV)/.develops ## The guides and installations (65 min; root, micromamba)
	$(BIN)/pytest -n $(TEST_JOBS) --dist loadgroup -r sEf tests/install/deploy $(ARGS)

# The other suites use the Python of .python-version. This one uses the newest, from conda-forge.
test-pythons: $(VENV)/.develops ## The main suite and workers on Python 3.15 (10 min; root, micromamba)
	$(BIN)/python -m tests.pythons --jobs $(TEST_JOBS) $(ARGS)

# Builds packaging/Containerfile on a base image from debootstrap.
test-container: $(VENV)/.develops ## Build and run the container image (5 min; root, buildah)
	$(BIN)/pytest -r sEf tests/others/container.py $(ARGS)

# Skipped without wine or micromamba.
test-windows: $(VENV)/.develops ## The Windows client (2 min; wine, micromamba)
	$(BIN)/pytest -r sEf tests/windows $(ARGS)

test-others: $(VENV)/.others ## CPython's, joblib's and Dask's tests on Executor (5 min)
	$(BIN)/python -m tests.others $(ARGS)

# The programs include Snakemake, Parsl and JupyterHub.
test-workflows: $(VENV)/.others $(VENV)/.browses ## Job scripts, MPI and programs that call sbatch (10 min)
	$(BIN)/pytest -n $(SLOW_TEST_JOBS) --maxschedchunk 1 -r sEf \
		tests/others/job_scripts.py tests/others/slurm_clients.py tests/others/jupyter.py tests/others/workflows.py $(ARGS)

# Each program goes through a timeout, a retry and the loss of a machine.
test-trainings: $(VENV)/.develops executables | build/trainings/.complete build/gromacs/bin/gmx ## Real programs with --resume (10 min; root, micromamba)
	$(BIN)/pytest -n 5 --maxschedchunk 1 -r sEf tests/others/long_runs.py $(ARGS)

fuzz: $(VENV)/.develops ## Send N hostile frames and messages, starting at SEED
	$(BIN)/python -m tests.fuzz --seed $(SEED) --count $(N) --jobs $(JOBS) $(ARGS)

bench: $(VENV)/.develops $(NEEDS_$(NAME)) ## Run the benchmark NAME, or list the benchmarks
	@$(BIN)/python -m bench bench "$(NAME)" $(ARGS)

soak: $(VENV)/.develops $(NEEDS_$(NAME)) ## Run the soak test NAME (30 min or more), or list them
	@$(BIN)/python -m bench soak "$(NAME)" $(ARGS)

##@ For a release

# Neither needs Python. The first is a single file, and the second starts faster.
binary: executables ## Build the executables dist/taskd and dist/taskd-folder
	@$(BIN)/python packaging/binary/measure.py dist/taskd dist/taskd-folder

deb: executables | $(VENV)/.runs ## Build the Debian package in dist/
	@$(BIN)/python packaging/deb.py --program dist/taskd-folder --output dist

# Builds the wheel, source archive, Debian package, executables and checksums, and tests them on a clean Debian.
release: executables | $(VENV)/.develops ## Pass the strict gate, then build and test dist/release (root)
	@$(GATE) --strict $(ALL_SUITES)
	@rm -rf build/release dist/release
	$(BIN)/python packaging/release.py --executable dist/taskd --folder dist/taskd-folder --output build/release
	$(BIN)/pytest --verbose --durations=5 tests/packaging/release.py
	@mv build/release dist/release
	@cat dist/release/SHA256SUMS

picture: $(VENV)/.runs ## Redraw the terminal picture docs/run.svg
	$(BIN)/python examples/picture.py

# ARGS="--all DIRECTORY" takes a screenshot of every page.
web-pictures: $(VENV)/.browses ## Retake the dashboard's screenshots (needs chromium)
	$(BIN)/python -m tests.dashboard.screenshots $(ARGS)

# The versions come from packaging/web/package-lock.json.
web-libs: ## Rebuild the libraries in taskd/dashboard/ui/lib (needs npm)
	@$(WEB)/libraries.sh

# The sources of the executable, which is rebuilt when any of them changes.
PACKAGED := $(shell find taskd systemd config packaging -name node_modules -prune -o -type f ! -name '*.pyc' -print 2>/dev/null)

# Uses the most suitable Python on this machine, which may differ from the one in $(VENV).
executables: | $(VENV)/bin/pip
	@$(MAKE) --silent dist/taskd $$($(BIN)/python packaging/binary/python.py)

dist/taskd: $(PACKAGED) pyproject.toml constraints.txt | $(VENV)/.builds
	@echo "building dist/taskd and dist/taskd-folder, which takes a minute"
	@rm -rf dist/taskd-folder
	$(BIN)/pyinstaller --noconfirm --log-level ERROR --distpath dist --workpath build/binary packaging/binary/taskd.spec
	@touch $@

# Each stamp file records that one group of dependencies is installed.
$(VENV)/.runs: $(VENV)/.pinned | $(BIN)/uv
	@echo "installing taskd and its dependencies into $(VENV)"
	@$(INSTALL) --editable .
	@touch $@

$(VENV)/.develops: $(VENV)/.pinned | $(BIN)/uv
	@echo "installing taskd and the development tools into $(VENV)"
	@$(INSTALL) --editable '.[dev]'
	@touch $(VENV)/.runs $@

$(VENV)/.browses: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing the browser driver into $(VENV)"
	@$(INSTALL) --editable '.[web]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

$(VENV)/.documents: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing the documentation tools into $(VENV)"
	@$(INSTALL) --editable '.[docs]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

$(VENV)/.applications: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing web frameworks and Celery into $(VENV)"
	@$(INSTALL) --editable '.[applications]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

# Uses pip, because its configuration may point to a smaller build of PyTorch than PyPI's.
build/trainings/.complete: constraints.txt | $(VENV)/.develops
	$(BIN)/python -m venv $(@D)
	$(@D)/bin/python $(PIP_INSTALL) $(shell $(PYTHON) -c 'import shlex, tomllib; \
		print(shlex.join(tomllib.load(open("pyproject.toml", "rb"))["dependency-groups"]["trainings"]))')
	@touch $@

build/gromacs/bin/gmx:
	micromamba create --quiet --yes --prefix $(CURDIR)/build/gromacs --override-channels --channel conda-forge 'gromacs=2026.3=nompi_h*'

$(VENV)/.others: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing the third-party projects for the tests into $(VENV)"
	@$(INSTALL) --editable '.[others]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

# Without npm, ESLint and axe-core are not installed, and the checks that need them are skipped.
$(WEB)/node_modules: $(WEB)/package-lock.json
	@$(USE_NODE); if command -v npm >/dev/null; then cd $(WEB) && npm ci --no-audit --no-fund --silent && touch node_modules; fi

$(VENV)/.benches: $(VENV)/.pinned | $(VENV)/.develops
	@echo "installing the plotting libraries into $(VENV)"
	@$(INSTALL) --editable '.[bench]'
	@touch $(VENV)/.runs $(VENV)/.develops $@

$(VENV)/.builds: $(VENV)/.pinned | $(BIN)/uv
	@echo "installing PyInstaller and taskd's dependencies into $(VENV)"
	@$(INSTALL) --editable '.[binary]'
	@touch $(VENV)/.runs $@

# Refuses to install anything while constraints.txt is out of date.
$(VENV)/.pinned: pyproject.toml constraints.txt | $(VENV)/bin/pip
	@$(BIN)/python packaging/pins.py --check
	@touch $@

$(BIN)/uv: | $(VENV)/bin/pip
	$(BIN)/python $(PIP_INSTALL) uv

$(VENV)/bin/pip:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || \
		{ echo "taskd needs Python 3.14 or newer, but $(PYTHON) is older or missing; try: make PYTHON=python3.14 …"; exit 1; }
	@$(PYTHON) -c 'import ensurepip' 2>/dev/null || \
		{ echo "$(PYTHON) cannot create virtual environments; on Debian and Ubuntu: apt install python3-venv"; exit 1; }
	$(PYTHON) -m venv $(VENV)
