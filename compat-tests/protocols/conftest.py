# As a plugin, these fixtures also reach the tests in `../tests`.
pytest_plugins = ["common_fixtures"]
