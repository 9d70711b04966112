"""`formation compose`: the verbs of Docker Compose, over the client for apps."""
