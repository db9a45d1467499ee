services:
  ollama:
    image: ollama/ollama
    runtime: nvidia # error: runtime is not supported
    deploy:
      resources:
        reservations:
          devices: # error: devices is not supported
            - capabilities: [gpu]
