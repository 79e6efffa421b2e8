pytest_plugins = ["labs"]
