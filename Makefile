# Each target installs what it needs. The virtual environment is .venv/; `make run` keeps its data in .gaia/.
# PYTHON selects the interpreter for a new environment. The default is python3, or python3.15 if that is too old.

BIN := .venv/bin
INSTALLED := .venv/.installed
SERVERS_TRIED := .venv/.servers-tried$(PG)
TESTS ?= tests
# Three test processes for two cores, because some tests mostly wait.
WORKERS ?= 3
# Measuring coverage takes a fifth of the run time, so it is on only in CI or with COVER=1.
COVER ?= $(CI)
LOCK := $(BIN)/uv pip compile --quiet --upgrade --universal --generate-hashes --no-header

# Settings can also be passed as make variables: make run PORT=8080 NODES=3 DEMO=quiet, make test PG=16
# make exports those automatically. An explicit `export` would also export empty values, which override .env.
# Some environments disable bytecode caching, which makes every process that a test starts recompile everything.
unexport PYTHONDONTWRITEBYTECODE
# A value inherited from a developer's shell would point at another project's settings.
unexport DJANGO_SETTINGS_MODULE

.PHONY: run test soak bench check clean venv lock

run: venv
	@exec $(BIN)/python manage.py up

test: venv
	@sh .ci/browser
	@$(BIN)/python -m pytest -n $(WORKERS) $(if $(COVER),--cov --cov-report=) $(TESTS)
ifneq ($(COVER),)
	@$(BIN)/python -m coverage report --fail-under=85
	@$(BIN)/python -m coverage report --fail-under=98 --include='coordination/machine/*,usability/detection/*'
endif

# Kills detection workers at random for two minutes, suspends nodes for one minute, runs `verify` on each broken
# build, then runs 20,000 seeds of the cluster simulation, which takes an hour or two. SEEDS=A-B selects other seeds.
SEEDS ?= 0-19999
soak: venv
	@GAIA_CHAOS_S=120 $(BIN)/python -m pytest -q tests/usability/test_workers_killed.py
	@GAIA_STOPPED_S=60 $(BIN)/python -m pytest -q tests/coordination/test_cluster_time.py
	@GAIA_BAD_BUILDS=1 $(BIN)/python -m pytest -q tests/verify/test_run.py -k broken_build
	@GAIA_SIMULATION_SEEDS=$(SEEDS) $(BIN)/python -m pytest -q -n 2 tests/log/test_simulation.py

# Takes half an hour. FULL=1 runs the largest benchmarks at the size their goals specify, which takes over an hour.
bench: venv
	@$(BIN)/python -m bench $(if $(FULL),--full)

check: venv
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/python -m mypy
	@$(BIN)/python -m pytest -q tests/house/test_architecture.py

venv: $(INSTALLED) $(SERVERS_TRIED)

$(INSTALLED): .python-version requirements.txt requirements-dev.txt
	@sh .ci/venv $(PYTHON)

# Tried once for each version, so that a machine that cannot reach conda-forge does not wait at every start.
$(SERVERS_TRIED): $(INSTALLED) .ci/servers
	@sh .ci/servers $(PG)
	@touch $@

# Pins every dependency with its hashes, starting from the direct dependencies in *.in.
lock: venv
	@$(LOCK) --output-file=requirements.txt requirements.in
	@$(LOCK) --output-file=requirements-tracing.txt requirements-tracing.in
	@$(LOCK) --output-file=requirements-dev.txt requirements-dev.in

clean:
	@rm -rf .venv .gaia .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage .coverage.* htmlcov
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
