services:
  adminer:
    image: adminer
    ports: ["8080:8080"]
  jenkins: # error: adminer already publishes port 8080
    image: jenkins/jenkins:lts
    ports: ["8080:8080"]
