# Each target installs what it needs. The Python environment is .venv/, the data of `make run` is .gaia/.
# PYTHON names the Python that a new environment is made with; without it .ci/python chooses.

BIN := .venv/bin
INSTALLED := .venv/.installed
TESTS ?= tests
# One more than two cores: some tests wait more than they work.
WORKERS ?= 3
# Counting the lines that were run takes a fifth of the time. Continuous integration does it; COVER=1 does it anywhere.
COVER ?= $(CI)
# For every Python supported: 3.11.0 needs what later ones have built in, the newest needs releases that 3.11 cannot have.
LOCK := $(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.11.0 --generate-hashes --no-header

# Settings may be given to make as well: make run PORT=8080 NODES=3 DEMO=quiet, make test PG=16
# It hands them on by itself. `export` would hand on empty ones too, which hide those of .env.
# Some environments forbid Python to keep what it compiled; every process of a test would then compile it again.
unexport PYTHONDONTWRITEBYTECODE
# In a developer's shell it names another project's.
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

# Detection workers killed at random for two minutes, nodes stopped for one, then 20,000 histories of the simulated
# cluster, an hour or two; SEEDS=A-B plays others.
SEEDS ?= 0-19999
soak: venv
	@GAIA_CHAOS_S=120 $(BIN)/python -m pytest -q tests/usability/test_workers_killed.py
	@GAIA_STOPPED_S=60 $(BIN)/python -m pytest -q tests/coordination/test_cluster_time.py
	@GAIA_SIMULATION_SEEDS=$(SEEDS) $(BIN)/python -m pytest -q -n 2 tests/log/test_simulation.py

# Half an hour; FULL=1 runs the largest at the size of their goals as well, which takes over an hour.
bench: venv
	@$(BIN)/python -m bench $(if $(FULL),--full)

check: venv
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/python -m mypy
	@$(BIN)/python -m pytest -q tests/house/test_doors.py

venv: $(INSTALLED)

$(INSTALLED): requirements.txt requirements-dev.txt .ci/servers
	@sh .ci/venv $(PYTHON)
	@sh .ci/servers

# Pins every dependency with its hashes, from the direct ones in *.in.
lock: venv
	@$(LOCK) --output-file=requirements.txt requirements.in
	@$(LOCK) --output-file=requirements-tracing.txt requirements-tracing.in
	@$(LOCK) --output-file=requirements-dev.txt requirements-dev.in

clean:
	@rm -rf .venv .gaia .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage .coverage.* htmlcov
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
