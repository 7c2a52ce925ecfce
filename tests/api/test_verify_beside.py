"""`manage.py verify --against`, beside a system that has work of its own."""

from coordination.verify import run


async def test_it_leaves_the_tasks_of_others_alone(site, name, tmp_path):
    task = site.task(name("for-anybody"))

    options = run.Options(base=tmp_path, seed=1, seconds=2.0)
    await run.against(site.url, site.secrets["admin"], options, lambda line: None)

    found = site.agent("GET", f"tasks/{task['id']}?consistency=linearizable").json()
    assert found["status"] == "pending"
