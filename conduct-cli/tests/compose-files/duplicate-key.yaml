services:
  mosquitto:
    image: eclipse-mosquitto:2
    ports: ["1883:1883"]
    ports: ["9001:9001"] # error: the key ports appears twice
