# valid: mongo, express
services:
  mongo:
    image: mongo:7.0
    ports:
      - "127.0.0.1:27017:27017"
  express:
    image: mongo-express
    links: ["mongo:database"]
    ports:
      - "8081" # warning: port 8081 stays private
